import { assert, expect, test, vi } from "vitest";
import { endpointsOf } from "../routes/endpoints";
import { callOf, EMPTY_DRAFT, formFields, jsonOf, withModel } from "./draft";

vi.stubGlobal("location", new URL("http://localhost/team/openapi/playground/"));

function worker(mime: string, schema: object) {
  const [endpoint] = endpointsOf(
    { paths: { "/a": { post: { requestBody: { content: { [mime]: { schema } } } } } } },
    {},
  );
  assert(endpoint);
  return endpoint;
}

test("a union of a text and an object gets the form of the object", () => {
  const object = { type: "object", properties: { seed: { anyOf: [{ type: "null" }, { type: "integer" }] } } };
  expect(formFields(worker("application/msgpack", { anyOf: [{ type: "string" }, object] }))).toMatchObject([
    { name: "seed", kind: "number" },
  ]);
});

test("a form without files repeats the name of a list", () => {
  const endpoint = worker("application/x-www-form-urlencoded", {
    properties: { tag: { type: "array", items: { type: "string" } }, share: { type: "number" } },
  });
  const inputs = new Map(Object.entries({ tag: "a&\nb", share: "-.5" }));
  expect(callOf(endpoint, { ...EMPTY_DRAFT, mode: "Form", inputs }).body).toEqual({
    kind: "text",
    text: "tag=a%26&tag=b&share=-0.5",
  });
});

test("an engine gets the selected model, also after an edit of the JSON", () => {
  const [chat, engine] = endpointsOf({ paths: { "/v1": { summary: "Engine" } } }, { "/v1": ["a", "b"] });
  expect(chat).toMatchObject({ id: "/v1", kind: "chat", path: "/v1/chat/completions" });
  assert(engine);
  const draft = { ...EMPTY_DRAFT, mode: "JSON" as const, model: "a" };
  const changes = withModel({ ...draft, json: jsonOf(engine, draft) }, "b");
  expect(callOf(engine, { ...draft, ...changes })).toMatchObject({
    url: "http://localhost/team/v1/completions",
    body: { value: { model: "b" } },
  });
  expect(callOf({ ...engine, method: "GET", path: "/v1/x", schema: {} }, draft).url).toBe(
    "http://localhost/team/v1/x?model=a",
  );
});
