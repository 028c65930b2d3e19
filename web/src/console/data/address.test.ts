import { expect, test } from "vitest";
import { nodePath } from "./client";
import { href, parseRoute } from "./route";
import { parseToken } from "./token";

test.each(["a", "a/b?c#token=d", "100% <b>&+ü"])("the name %s survives a link", (name) => {
  const link = href(nodePath(name), { stage: name, request: "" });
  expect(parseRoute(link)).toEqual({ view: "nodes", name, query: { stage: name } });
  expect(parseToken(link)).toBeUndefined();
});

test("a damaged address is still a route", () => {
  expect(parseRoute("#/nodes/%E0").name).toBe("%E0");
  expect(parseRoute("#x").view).toBe("");
});

test("a token is found alone or in its link", () => {
  expect(["a+b/c=\n", "http://127.0.0.1:1/x/#token=a+b/c="].map(parseToken)).toEqual(["a+b/c=", "a+b/c="]);
  expect(["", "http://127.0.0.1:1/", "#token=", "“a”"].filter(parseToken)).toEqual([]);
});
