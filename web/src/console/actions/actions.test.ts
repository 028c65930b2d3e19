import { expect, test } from "vitest";
import { scale } from "./actions";

test("scaling sends only the changed stages, and quotes their names", () => {
  const { plan } = scale("ocr", [
    { name: "find", goal: 2 },
    { name: "it's $x", goal: 1 },
  ]);
  expect(plan([2, 1])).toBeUndefined();
  expect(plan([2, 3])).toEqual({ command: "mosectl scale ocr 'it'\\''s $x=3'", body: { replicas: { "it's $x": 3 } } });
});
