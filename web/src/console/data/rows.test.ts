import { expect, test } from "vitest";
import { served } from "./rows";

test("a model does not hide the routes", () => {
  const routes = ["/a", "/a", "/b", "/c"];
  expect(served({ models: ["m"], routes })).toBe("m · /a +2");
  expect(served({ models: [], routes })).toBe("/a, /b +1");
});
