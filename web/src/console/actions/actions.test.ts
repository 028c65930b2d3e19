import { expect, test } from "vitest";
import { promote, scale } from "./actions";

test("scaling sends only the changed stages, and quotes their names", () => {
  const { plan } = scale("ocr", [
    { name: "find", goal: 2 },
    { name: "it's $x", goal: 1 },
  ]);
  expect(plan([2, 1])).toBeUndefined();
  expect(plan([2, 3])).toEqual({ command: "mosectl scale ocr 'it'\\''s $x=3'", body: { replicas: { "it's $x": 3 } } });
});

test("a promotion warns only of the stages that lose replicas", () => {
  const sizes = (goals: Record<string, number>) => Object.entries(goals).map(([name, goal]) => ({ name, goal }));
  const traffic = { errors: 0, requests: 47 };
  const next = { name: "ocr", revision: 2, traffic, stages: sizes({ added: 1, read: 2, find: 1, same: 2, more: 3 }) };
  expect(promote(next, next.stages).warning).toBeUndefined();
  expect(promote(next, sizes({ find: 2, read: 4, same: 2, more: 1, removed: 5 })).warning).toBe(
    "This revision has fewer replicas: find goes from 2 to 1, read goes from 4 to 2. " +
      "To keep them, first run `mosectl scale ocr find=2 read=4`.",
  );
});

test("a promotion warns of the errors of the canary", () => {
  const next = { name: "ocr", revision: 2, stages: [], traffic: { errors: 45, requests: 47 } };
  expect(promote(next, []).warning).toBe("This revision had errors in 45 of its 47 requests.");
});
