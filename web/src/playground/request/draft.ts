// Turns the inputs of the request view into a call.
import { parse } from "lossless-json";
import { hasBody, type Endpoint } from "../routes/endpoints";
import { urlOf } from "../routes/gateway";
import { sample } from "../routes/schema";
import { isMsgpack, isText } from "../values/media";
import { at, attempt, jsonLeaf, mapLeaves, messageOf, write } from "../values/value";
import { filesIn, type Body, type Call } from "./call";
import { fieldsOf, plain, valueOf, type Field, type Inputs } from "./fields";

export type Mode = "Form" | "JSON" | "Text" | "File";

export interface Draft {
  mode?: Mode;
  model?: string;
  inputs: Inputs;
  parameters: Inputs;
  /** Follows the form until the user edits it. */
  json?: string;
  attached: File[];
  text: string;
  file?: File;
  query: string;
  headers: string;
}

export const EMPTY_DRAFT: Draft = {
  inputs: new Map(),
  parameters: new Map(),
  attached: [],
  text: "",
  query: "",
  headers: "",
};
const MULTIPART = "multipart/form-data";
const URLENCODED = "application/x-www-form-urlencoded";

/** The text that stands for the content of a file in the JSON editor. */
export const markerOf = (file: File) => `@${file.name}`;

export function formFields({ schema, document, models, kind, requestType }: Endpoint): Field[] {
  const hasUploads = kind === "engine" && requestType === MULTIPART;
  return fieldsOf(schema, document, hasUploads).filter(({ name }) => !(models && name === "model"));
}

export const parameterFields = ({ parameters = {}, document }: Endpoint) => fieldsOf(parameters, document);

/** Returns the editors that suit a route, with the best one first. */
export function modesOf({ method, requestType, schema, isRaw, kind }: Endpoint): Mode[] {
  if (!hasBody(method)) return ["Form"];
  if (schema.properties) {
    if (kind === "engine") return ["Form", "JSON", "Text", "File"];
    return [MULTIPART, URLENCODED].includes(requestType) ? ["Form"] : ["Form", "JSON"];
  }
  if (requestType.startsWith("text/") || requestType === URLENCODED) return ["Text", "File"];
  return !isMsgpack(requestType) && (isRaw || !isText(requestType))
    ? ["File", "Text", "JSON"]
    : ["JSON", "Text", "File"];
}

export function jsonOf(endpoint: Endpoint, draft: Draft): string {
  if (draft.json !== undefined) return draft.json;
  const fromForm = endpoint.schema.properties ? attempt(() => formValue(endpoint, draft)) : undefined;
  return write(fromForm ?? sample(endpoint.schema, endpoint.document), (leaf) =>
    jsonLeaf(leaf instanceof File ? markerOf(leaf) : leaf),
  );
}

/** Also changes the name in edited JSON, because the gateway prefers it to the query. */
export function withModel({ json, model: old }: Draft, model: string): Partial<Draft> {
  const field = (name?: string) => `"model": ${JSON.stringify(name)}`;
  return { model, json: json?.replace(field(old), () => field(model)) };
}

/** Throws an error for the user if an input is missing or malformed. */
export function callOf(endpoint: Endpoint, draft: Draft): Call {
  const { method } = endpoint;
  const url = urlWithParameters(endpoint, draft);
  const [body, type] = hasBody(method) ? bodyOf(endpoint, draft) : [];
  const query = [...(body ? [] : toQuery(formValue(endpoint, draft))), ...new URLSearchParams(draft.query)];
  for (const [name, value] of query) url.searchParams.append(name, value);
  if (draft.model && !namesModel(body)) url.searchParams.set("model", draft.model);
  const headers = new Headers(type ? { "content-type": type } : {});
  for (const line of draft.headers.split("\n").filter((each) => each.trim())) {
    const [, name, value] = /^\s*([\w.-]+):\s*([!-~][ -~]*)$/.exec(line) ?? [];
    if (!name || !value) throw new Error(`Headers: expected "name: value" in ASCII, found "${line}".`);
    headers.set(name, value);
  }
  return { method, url: url.href, headers: [...headers], body };
}

function urlWithParameters(endpoint: Endpoint, draft: Draft): URL {
  const values = toQuery(valueOf(parameterFields(endpoint), draft.parameters));
  const path = endpoint.path.replace(/\{([^{}]+)\}/g, (text, name: string) => {
    const value = values.get(name);
    if (value === "") throw new Error(`${name}: enter a value, because it is part of the path.`);
    values.delete(name);
    return value === null ? text : encodeURIComponent(value);
  });
  const url = new URL(urlOf(path));
  for (const [name, value] of values) url.searchParams.append(name, value);
  return url;
}

function bodyOf(endpoint: Endpoint, draft: Draft): [Body, string?] {
  const { requestType } = endpoint;
  const declared = requestType === "application/json" ? "" : requestType;
  if (draft.mode === "Text") return [{ kind: "text", text: draft.text }, declared || "text/plain; charset=utf-8"];
  if (draft.mode === "File") {
    if (!draft.file) throw new Error("Choose a file.");
    return [{ kind: "file", file: draft.file }, draft.file.type || declared || "application/octet-stream"];
  }
  if (draft.mode === "Form" && requestType === MULTIPART)
    return [{ kind: "multipart", parts: toParts(formValue(endpoint, draft)) }];
  if (requestType === URLENCODED)
    return [{ kind: "text", text: toQuery(formValue(endpoint, draft)).toString() }, URLENCODED];
  const value = draft.mode === "Form" ? formValue(endpoint, draft) : editorValue(endpoint, draft);
  return isMsgpack(requestType)
    ? [{ kind: "msgpack", value }, requestType]
    : [{ kind: "json", value }, "application/json"];
}

function formValue(endpoint: Endpoint, { model, inputs }: Draft): Record<string, unknown> {
  const value = valueOf(formFields(endpoint), inputs);
  return model && at(endpoint.schema, "properties", "model") ? { model, ...value } : value;
}

function editorValue(endpoint: Endpoint, draft: Draft): unknown {
  const files = filesIn([...draft.inputs.values(), draft.attached]);
  try {
    return mapLeaves(
      parse(jsonOf(endpoint, draft)),
      (leaf) => files.findLast((file) => markerOf(file) === leaf) ?? leaf,
    );
  } catch (error) {
    throw new Error(`The body is not JSON: ${messageOf(error)}`, { cause: error });
  }
}

/** Returns whether the gateway finds the name of a model in the body. */
function namesModel(body?: Body): boolean {
  if (body?.kind === "multipart") return body.parts.some(([name]) => name === "model");
  return body?.kind === "json" && at(body.value, "model") !== undefined;
}

function toParts(value: Record<string, unknown>): [string, string | File][] {
  return Object.entries(value).flatMap(([name, items]) =>
    [items].flat().map((item): [string, string | File] => [name, item instanceof File ? item : plain(item)]),
  );
}

function toQuery(value: Record<string, unknown>): URLSearchParams {
  return new URLSearchParams(
    toParts(value).map(([name, item]) => {
      if (item instanceof File) throw new Error(`${name}: this request cannot contain a file.`);
      return [name, item];
    }),
  );
}
