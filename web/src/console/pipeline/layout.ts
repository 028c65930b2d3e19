import { Graph, layout } from "@dagrejs/dagre";
import type { Spec } from "../data/reports";

export const MAX_PATHS = 4;
/** Two of the narrow boxes fit side by side on a phone. */
const STAGE = { LR: { width: 236, height: 128 }, TB: { width: 146, height: 188 } };
/** Sizes in pixels of the text in the box of a route. */
const TEXT = { letter: 7.8, line: 20, padding: 14 };

interface Point {
  x: number;
  y: number;
}

interface Size {
  width: number;
  height: number;
}

export interface Box extends Size {
  left: number;
  top: number;
}

export interface Layout {
  width: number;
  height: number;
  entries: { paths: string[]; box: Box }[];
  stages: Box[];
  edges: { isCall: boolean; points: Point[] }[];
}

/** Places the routes and stages. Routes that pass the same stages share a box. */
export function place(spec: Spec, direction: "LR" | "TB"): Layout {
  const graph = new Graph({ multigraph: true });
  const whole = { rankdir: direction, nodesep: 16, ranksep: 52, marginx: 4, marginy: 4, width: 0, height: 0 };
  graph.setGraph(whole);
  const edges = new Map<string, Layout["edges"][number]>();
  // `layout` writes its results into the objects that the graph holds.
  const add = (id: string, size: Size) => {
    const node = { ...size, x: 0, y: 0 };
    graph.setNode(id, node);
    return node;
  };
  const connect = (from: string | number, to: number, isCall: boolean) => {
    const [name, edge] = [[from, to, isCall].join(), { isCall, points: [] }];
    edges.set(name, edge);
    graph.setEdge(String(from), String(to), edge, name);
  };

  const stages = spec.stages.map((_stage, index) => add(String(index), STAGE[direction]));
  const groups = new Map<string, string[]>();
  for (const route of spec.routes) {
    const id = `route ${route.stages.join()}`;
    groups.set(id, [...new Set(groups.get(id)).add(routeName(route))]);
    route.stages.forEach((stage, step) => connect(route.stages[step - 1] ?? id, stage, false));
  }
  spec.stages.forEach(({ calls = {} }, caller) =>
    Object.values(calls)
      .sort((a, b) => b - a)
      .forEach((callee) => connect(caller, callee, true)),
  );
  const entries = [...groups].map(([id, paths]) => ({ paths, node: add(id, entrySize(paths)) }));

  layout(graph);
  return {
    width: whole.width,
    height: whole.height,
    entries: entries.map(({ paths, node }) => ({ paths, box: toBox(node) })),
    stages: stages.map(toBox),
    edges: [...edges.values()],
  };
}

/** Writes a route as `mosectl status` does. */
export function routeName({ host = "", path }: Spec["routes"][number]): string {
  return host + path;
}

/** Returns an SVG path that rounds the corners between the points. */
export function curve(points: Point[]): string {
  const steps = points.map(({ x, y }, index) => {
    const next = points[index + 1];
    if (index === 0) return `M${x},${y}`;
    return next ? `Q${x},${y} ${(x + next.x) / 2},${(y + next.y) / 2}` : `L${x},${y}`;
  });
  return steps.join(" ");
}

function entrySize(paths: string[]) {
  const letters = Math.max(8, ...paths.map((path) => path.length));
  return {
    width: Math.min(letters * TEXT.letter + 2 * TEXT.padding, STAGE.LR.width),
    height: Math.min(paths.length, MAX_PATHS + 1) * TEXT.line + TEXT.padding,
  };
}

function toBox({ x, y, width, height }: Point & Size): Box {
  return { left: x - width / 2, top: y - height / 2, width, height };
}
