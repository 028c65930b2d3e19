// Describes schemas in words.
import { choicesOf, resolve, type Schema } from "../routes/schema";
import { entriesOf, listOf, textAt, write } from "../values/value";

/** A field inside a value that the user writes as JSON. */
export interface Member {
  path: string;
  hint: string;
}

const MAX_DEPTH = 4;
const LIMITS = { minimum: "≥", exclusiveMinimum: ">", maximum: "≤", exclusiveMaximum: "<" };
const FORMATS: Record<string, string> = {
  "": "text",
  binary: "text",
  date: "date (2030-12-31)",
  time: "time (23:59:00)",
  "date-time": "date and time (2030-12-31T23:59:00Z)",
  duration: "duration (PT90S)",
};

export function typeOf(unresolved: unknown, document: unknown): string {
  const schema = resolve(unresolved, document);
  const choices = choicesOf(schema).map((choice) => write(choice));
  if (choices.length) return choices.join(" or ");
  const format = textAt(schema, "format") || textAt(schema, "contentEncoding");
  return schema.type === "string" ? (FORMATS[format] ?? format) : textAt(schema, "type") || "JSON";
}

export function limitsOf(schema: Schema): string[] {
  return Object.entries(LIMITS)
    .filter(([key]) => key in schema)
    .map(([key, sign]) => `${sign} ${write(schema[key])}`);
}

/** Lists the fields of nested objects. A type that contains itself is listed once. */
export function membersOf(parent: Schema, document: unknown, outer: unknown[] = []): Member[] {
  const content = parent.properties ?? parent.items;
  if (!content || outer.includes(content) || outer.length >= MAX_DEPTH) return [];
  const below = (step: string, schema: Schema) =>
    membersOf(schema, document, [...outer, content]).map(({ path, hint }) => ({ path: step + path, hint }));
  if (!parent.properties) return below("[]", resolve(content, document));
  return entriesOf(content).flatMap(([name, unresolved]) => {
    const schema = resolve(unresolved, document);
    const words = [typeOf(schema, document), ...limitsOf(schema)];
    if (!listOf(parent.required).includes(name))
      words.push("default" in schema ? `default ${write(schema.default)}` : "optional");
    const hint = [words.join(", "), textAt(unresolved, "description")].filter(Boolean).join(". ");
    return [{ path: `.${name}`, hint }, ...below(`.${name}`, schema)];
  });
}
