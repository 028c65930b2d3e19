import { expect, test } from "vitest";
import { axisTop, isolated } from "./options";

test("an axis ends at a round number, also if all values are zero", () => {
  expect([0, 3, 10, 81, 1200].map((highest) => axisTop(highest, false))).toEqual([2, 4, 10, 100, 2000]);
  expect(axisTop(700, true)).toBe(1024);
});

test("a value between gaps gets a dot", () => {
  expect(isolated([0, null, 1, 2, null, 3])).toEqual([0, 5]);
});
