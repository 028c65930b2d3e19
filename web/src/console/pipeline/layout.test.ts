import { expect, test } from "vitest";
import type { Spec } from "../data/reports";
import { place, type Box } from "./layout";

const overlap = (a: Box, b: Box) =>
  a.left < b.left + b.width && b.left < a.left + a.width && a.top < b.top + b.height && b.top < a.top + a.height;

/** Returns routes that pass stages in any order, and calls to later stages. */
function randomSpec(seed: number): Spec {
  const below = (limit: number) => (seed = (seed * 48271) % 2147483647) % limit;
  const some = <T>(most: number, make: (index: number) => T) => [...Array(1 + below(most)).keys()].map(make);
  const indexes = some(8, (index) => index);
  const calls = (caller: number) =>
    Object.fromEntries(indexes.filter((callee) => callee > caller && below(4) === 0).entries());
  return {
    stages: indexes.map((index) => ({ name: `s${index}`, calls: calls(index) })),
    routes: some(5, (index) => ({ path: `/${index}`, stages: some(4, () => below(indexes.length)) })),
  };
}

test("routes that differ only in their host are both shown", () => {
  const routes = ["a.test", "b.test"].map((host) => ({ host, path: "/", stages: [0] }));
  expect(place({ routes, stages: [{ name: "x" }] }, "LR").entries[0]?.paths).toEqual(["a.test/", "b.test/"]);
});

test("routes with the same stages share a box, and calls have their own arrows", () => {
  const routes = ["/a", "/b", "/a"].map((path) => ({ path, stages: [0, 1] }));
  const { entries, edges } = place(
    { routes, stages: [{ name: "x" }, { name: "y", calls: { z: 2 } }, { name: "z" }] },
    "LR",
  );
  expect(entries.map(({ paths }) => paths)).toEqual([["/a", "/b"]]);
  expect(edges.map(({ isCall }) => isCall)).toEqual([false, false, true]);
});

test("boxes fit the picture and never overlap", () => {
  for (let seed = 1; seed <= 200; seed++) {
    const { width, height, entries, stages, edges } = place(randomSpec(seed), seed % 2 ? "LR" : "TB");
    const boxes = [...stages, ...entries.map(({ box }) => box)];
    const fits = (box: Box) =>
      box.left >= 0 && box.top >= 0 && box.left + box.width <= width && box.top + box.height <= height;
    expect(
      boxes.filter((a) => !fits(a) || boxes.some((b) => a !== b && overlap(a, b))),
      `seed ${seed}`,
    ).toEqual([]);
    expect(
      edges.every(({ points }) => points.length > 1 && points.every(({ x, y }) => Number.isFinite(x + y))),
      `seed ${seed}`,
    ).toBe(true);
  }
});
