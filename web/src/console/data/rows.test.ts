import { expect, test } from "vitest";
import { served, withCurrentState } from "./rows";
import type { PipelineRow } from "./summaries";

test("the current revisions replace the state of an older sample", () => {
  const row = { phase: "serving", activity: "active", rollout: { phase: "canary", weight: 10 } } as PipelineRow;
  const serving = { revision: 2, phase: "serving", activity: "stopped", weight: 100 };
  const canary = { revision: 3, phase: "canary", weight: 35 };
  expect(withCurrentState(row, [])).toBe(row);
  expect(withCurrentState(row, [serving])).toMatchObject({ activity: "stopped", rollout: null });
  expect(withCurrentState(row, [serving, canary])).toMatchObject({ phase: "serving", rollout: canary });
});

test("a model does not hide the routes", () => {
  const routes = ["/a", "/a", "/b", "/c"];
  expect(served({ models: ["m"], routes })).toBe("m · /a +2");
  expect(served({ models: [], routes })).toBe("/a, /b +1");
});
