// Groups the entries of `server-timing` by stage. docs/reference/http.md describes them.

export const SEGMENTS = { queue: "Queue", batch: "Batch window", worker: "Worker", other: "Other" };
export type Segment = keyof typeof SEGMENTS;

export interface Bar {
  name: string;
  millis: number;
  segments: Record<Segment, number>;
  /** Whether the time is also part of another bar, as that of a called stage is. */
  isNested: boolean;
}

export function bar(name: string, segment: Segment, millis: number, isNested = false): Bar {
  return { name, millis, isNested, segments: { queue: 0, batch: 0, worker: 0, other: 0, [segment]: millis } };
}

export function barsOf(header: string): Bar[] {
  const stages = new Map<string, { name: string; times: Map<string, number> }>();
  const [before, after]: [Bar[], Bar[]] = [[], []];
  for (const [entry] of header.matchAll(/(?:"[^"]*"|[^,"])+/g)) {
    const name = entry.replace(/;.*/, "").trim();
    const description = /;\s*desc="([^"]*)"/.exec(entry)?.[1] ?? name;
    const millis = Number(/;\s*dur=([\d.]+)/.exec(entry.replace(/"[^"]*"/g, ""))?.[1]);
    const [, kind, number] = /^(queue|batch|link|agent|shm|worker|call)-(\d+)$/.exec(name) ?? [];
    if (Number.isNaN(millis) || name === "total") continue;
    if (kind && number) {
      const stage = stages.get(number) ?? { name: description, times: new Map<string, number>() };
      stage.times.set(kind, (stage.times.get(kind) ?? 0) + millis);
      stages.set(number, stage);
    } else if (name === "start") before.unshift(bar("Pipeline start", "queue", millis));
    else if (name === "gateway") before.push(bar("Gateway", "other", millis));
    else after.push(bar(description, "worker", millis, true));
  }
  return [...before, ...[...stages.values()].map(({ name, times }) => stageBar(name, times)), ...after];
}

function stageBar(name: string, times: Map<string, number>): Bar {
  const [queue = 0, batch = 0, worker = 0] = ["queue", "batch", "worker"].map((kind) => times.get(kind));
  const millis = times.get("call") ?? [...times.values()].reduce((sum, time) => sum + time);
  return {
    name,
    millis,
    isNested: times.has("call"),
    segments: { queue, batch, worker, other: Math.max(0, millis - queue - batch - worker) },
  };
}
