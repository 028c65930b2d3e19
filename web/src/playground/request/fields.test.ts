import { expect, test } from "vitest";
import { fieldsOf } from "./fields";

const optional = (schema: object) => ({ anyOf: [schema, { type: "null" }] });

test("a hint names the format of a text, and required fields come first", () => {
  const day = optional({ type: "string", format: "date" });
  const ids = { type: "array", items: { type: "string", format: "uuid" } };
  const fields = fieldsOf({ properties: { day, ids, note: { type: "string" } }, required: ["note", "ids"] }, {});
  expect(fields.map(({ hint }) => hint)).toEqual(["text", "one uuid per line", "date (2030-12-31), optional"]);
});

test("nested objects list all their fields, also if they contain themselves", () => {
  const box = optional({ $ref: "#/Box" });
  const properties = {
    size: { type: "integer", minimum: 1 },
    color: { enum: ["red", "blue"], default: "blue" },
    tags: { type: "array", items: { properties: { box } } },
  };
  const [field] = fieldsOf({ properties: { box } }, { Box: { type: "object", properties, required: ["size"] } });
  expect(field?.members).toEqual([
    { path: ".size", hint: "integer, ≥ 1" },
    { path: ".color", hint: '"red" or "blue", default "blue"' },
    { path: ".tags", hint: "array, optional" },
    { path: ".tags[].box", hint: "object, optional" },
  ]);
});
