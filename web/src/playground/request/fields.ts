// The fields of a form, and the value that their inputs stand for.
import { isNumber, LosslessNumber, parse } from "lossless-json";
import { choicesOf, exampleOf, resolve, sample, type Schema } from "../routes/schema";
import { at, entriesOf, listOf, messageOf, textAt, write } from "../values/value";
import { limitsOf, membersOf, typeOf, type Member } from "./hints";

export interface Field {
  name: string;
  kind: "text" | "lines" | "number" | "choice" | "file" | "files" | "json";
  isRequired: boolean;
  /** The type and range, in words. */
  hint: string;
  description: string;
  members: Member[];
  choices: unknown[];
  initial: string;
  placeholder: string;
}

export type Input = string | File[];
export type Inputs = ReadonlyMap<string, Input>;

const HINTS: Partial<Record<Field["kind"], string>> = { choice: "", file: "", files: "several files", json: "JSON" };

export const plain = (value: unknown) => (typeof value === "string" ? value : write(value));

/** Required fields come first. Both groups keep their declared order. If `hasUploads`, all bytes are files. */
export function fieldsOf(parent: Schema, document: unknown, hasUploads = false): Field[] {
  const required = listOf(parent.required);
  const rank = (name: string) => (required.includes(name) ? required.indexOf(name) : required.length);
  const properties = entriesOf(parent.properties).sort(([a], [b]) => rank(a) - rank(b));
  return properties.map(([name, unresolved]) => {
    const schema = resolve(unresolved, document);
    const kind = kindOf(schema, resolve(schema.items, document), hasUploads);
    const isRequired = required.includes(name);
    const example = at(exampleOf(parent), name) ?? (isRequired ? sample(schema, document) : undefined);
    const type =
      kind === "lines" ? `one ${typeOf(schema.items, document)} per line` : (HINTS[kind] ?? typeOf(schema, document));
    return {
      name,
      kind,
      isRequired,
      hint: [type, ...limitsOf(schema), isRequired ? "" : "optional"].filter(Boolean).join(", "),
      description: textAt(schema, "description"),
      members: membersOf(schema, document),
      choices: choicesOf(schema),
      initial: toInput(kind, example),
      placeholder: toInput(
        kind === "choice" ? "text" : kind,
        schema.default ?? (kind === "json" ? sample(schema, document) : undefined),
      ),
    };
  });
}

/** Leaves out optional fields that are empty, so that the defaults of the server apply. */
export function valueOf(fields: Field[], inputs: Inputs): Record<string, unknown> {
  return Object.fromEntries(
    fields.flatMap((field) => {
      const input = inputs.get(field.name) ?? field.initial;
      try {
        return input.length || field.isRequired ? [[field.name, fromInput(field, input)]] : [];
      } catch (error) {
        throw new Error(`${field.name}: ${messageOf(error)}`, { cause: error });
      }
    }),
  );
}

function kindOf(schema: Schema, items: Schema, hasUploads: boolean): Field["kind"] {
  // Without `contentMediaType`, "binary" is the `bytes` of pydantic, which is plain text in JSON.
  const isFile = (each: Schema) =>
    (each.format === "binary" && "contentMediaType" in each) ||
    (hasUploads && (each.format === "binary" || each.contentMediaType === "application/octet-stream")) ||
    each.contentEncoding === "base64" ||
    each.format === "base64";
  if (isFile(schema)) return "file";
  if (isFile(items)) return "files";
  if (choicesOf(schema).length) return "choice";
  if (schema.type === "string") return "text";
  if (schema.type === "integer" || schema.type === "number") return "number";
  return items.type === "string" ? "lines" : "json";
}

function toInput(kind: Field["kind"], value: unknown): string {
  if (value === undefined || kind === "file" || kind === "files") return "";
  if (kind === "lines") return listOf(value).map(plain).join("\n");
  return kind === "text" ? plain(value) : write(value);
}

function fromInput({ kind }: Field, input: Input): unknown {
  if (kind.startsWith("file") && !input.length) throw new Error("choose a file.");
  if (typeof input !== "string") return kind === "file" ? input[0] : input;
  if (kind === "text") return input;
  if (kind === "lines") return input.split("\n").filter(Boolean);
  return kind === "number" ? parseNumber(input) : parse(input);
}

function parseNumber(input: string): LosslessNumber {
  const digits = input.trim().replace(/^(-?)\./, "$10.");
  if (!isNumber(digits)) throw new Error(`expected a number such as 2 or 0.5, found "${input}".`);
  return new LosslessNumber(digits);
}
