import { assert, expect, test, vi } from "vitest";
import { callOf, EMPTY_DRAFT, formFields } from "../request/draft";
import { endpointsOf } from "./endpoints";
import { operationsOf } from "./operations";

vi.stubGlobal("location", new URL("http://localhost/openapi/playground/"));

function endpointOf(document: object) {
  const [route] = endpointsOf({ paths: { "/": { summary: "Engine" } } }, {});
  assert(route);
  return { ...route, ...operationsOf(document, "")[0] };
}

test.each([
  [["/a", "/apples"], "", ["/app/a", "/app/apples"]],
  [["/app/a", "/health"], "", ["/app/a"]],
  [["/app/a"], "/app", ["/app/app/a"]],
  [["/a", "x-note"], "https://example.com", ["/app/a"]],
  [["/../b", "/%2E./b", "/..\\b", "/a..b"], "", ["/app/a..b"]],
])("the paths %j with the server %j are below the route", (own, url, expected) => {
  const paths = Object.fromEntries(own.map((path) => [path, { get: {} }]));
  expect(operationsOf({ paths, servers: [{ url }] }, "/app").map(({ path }) => path)).toEqual(expected);
});

test.each([null, "text", { paths: 1 }, { paths: { "/a": null } }])("%j has no operations", (document) => {
  expect(operationsOf(document, "")).toEqual([]);
});

test("shared and referenced parameters go into the URL, but headers do not", () => {
  const parameter = (name: string, place: string) => ({ name, in: place, required: true, schema: { type: "string" } });
  const get = { parameters: [parameter("q", "query"), parameter("token", "header")] };
  const endpoint = endpointOf({
    id: parameter("id", "path"),
    paths: { "/a/{id}": { parameters: [{ $ref: "#/id" }], get } },
  });
  const parameters = new Map(Object.entries({ id: "b/?", q: "&" }));
  expect(callOf(endpoint, { ...EMPTY_DRAFT, parameters }).url).toBe("http://localhost/a/b%2F%3F?q=%26");
  expect(() => callOf(endpoint, EMPTY_DRAFT)).toThrow("id: enter a value");
});

test.each([{ format: "binary" }, { contentMediaType: "application/octet-stream" }])("%j is an upload", (file) => {
  const body = { content: { "multipart/form-data": { schema: { properties: { file } } } } };
  const endpoint = endpointOf({ body, paths: { "/a": { post: { requestBody: { $ref: "#/body" } } } } });
  expect(formFields(endpoint)).toMatchObject([{ kind: "file" }]);
});
