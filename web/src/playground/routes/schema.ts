// Reads JSON schemas as far as a form needs them. The server validates.
import { at, entriesOf, isRecord, listOf, textAt } from "../values/value";

export type Schema = Record<string, unknown>;

/** Schemas can refer to themselves. */
const MAX_DEPTH = 5;

/** Follows references, and selects one option of a union: an object if `prefersObject`, or else the first besides null. */
export function resolve(schema: unknown, document: unknown, prefersObject = false, depth = 0): Schema {
  if (!isRecord(schema) || depth > MAX_DEPTH) return {};
  const { $ref, anyOf, oneOf, allOf, ...own } = schema;
  const inner =
    typeof $ref === "string" ? [at(document, ...$ref.split("/").slice(1))] : listOf(anyOf ?? oneOf ?? allOf);
  const options = [...inner, ...listOf(own.type).map((type) => ({ type }))]
    .map((option) => resolve(option, document, prefersObject, depth + 1))
    .filter((option) => option.type !== "null");
  const chosen = options.find((option) => prefersObject && option.properties) ?? options[0];
  return { ...chosen, ...own, type: chosen?.type ?? own.type };
}

export function exampleOf(schema: Schema): unknown {
  return at(schema, "examples", 0) ?? schema.example;
}

export function choicesOf(schema: Schema): unknown[] {
  return "const" in schema ? [schema.const] : schema.type === "boolean" ? [false, true] : listOf(schema.enum);
}

/** Returns a value with the required parts of a schema, for the user to fill in. */
export function sample(unresolved: unknown, document: unknown, depth = 0): unknown {
  const schema = resolve(unresolved, document);
  const given = exampleOf(schema) ?? schema.default ?? choicesOf(schema)[0];
  if (given !== undefined || depth > MAX_DEPTH) return given ?? null;
  const inner = (part: unknown) => sample(part, document, depth + 1);
  switch (textAt(schema, "type")) {
    case "string":
      return "";
    case "integer":
    case "number":
      return schema.minimum ?? 1;
    case "array":
      return listOf(schema.prefixItems ?? (schema.items && [schema.items])).map(inner);
    default: {
      const required = entriesOf(schema.properties).filter(([name]) => listOf(schema.required).includes(name));
      return Object.fromEntries(required.map(([name, part]) => [name, inner(part)]));
    }
  }
}
