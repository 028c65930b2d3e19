// Turns the OpenAPI document into the entries of the page.
import { isMsgpack, mimeOf } from "../values/media";
import { at, entriesOf, listOf, textAt } from "../values/value";
import { resolve, type Schema } from "./schema";

export interface Endpoint {
  /** Fragment of the page's address. For the first entry of a route, it is the path of the route. */
  id: string;
  kind: "chat" | "worker" | "engine";
  method: string;
  path: string;
  summary: string;
  requestType: string;
  responseType: string;
  /** Describes the body, or the query of a method without one. Its references point into `document`. */
  schema: Schema;
  /** Describes the parameters in the path and the query of an engine's operation. */
  parameters?: Schema;
  document: unknown;
  /** Whether the worker has its own `deserialize`. */
  isRaw: boolean;
  /** Whether the gateway knows nothing about the request, as for a manifest that release 0.2 has deployed. */
  isUndescribed: boolean;
  needsKey: boolean;
  hasJobs: boolean;
  /** The models that the key may use, if the route has `models`. */
  models?: string[];
  /** Path at which an engine lists its models. A request for it starts a stopped pipeline. */
  modelsPath?: string;
}

export const METHODS = ["POST", "GET", "PUT", "PATCH", "DELETE"];
const OWN_PATHS = ["/", "/metrics", "/mosec/jobs/{id}", "/mosec/jobs/{id}/result"];
const CHAT = "/chat/completions";
const TRANSCRIPTIONS = "/v1/audio/transcriptions";
const FILE = { type: "string", format: "binary", contentMediaType: "application/octet-stream" };
const TEXT = { type: "string" };
const TEXTS = { type: "array", items: TEXT };
/** Requests of well-known APIs by the end of their path, for routes without a schema. */
const KNOWN: [string, Schema][] = [
  [
    CHAT,
    {
      properties: { model: TEXT, messages: { example: [{ role: "user", content: "Hello" }] } },
      required: ["messages"],
    },
  ],
  [
    "/v1/completions",
    {
      properties: { model: TEXT, prompt: TEXT, max_tokens: { type: "integer" } },
      example: { prompt: "Once upon a time", max_tokens: 32 },
    },
  ],
  ["/v1/audio/speech", { properties: { model: TEXT, input: TEXT, voice: TEXT }, required: ["input"] }],
  [TRANSCRIPTIONS, { properties: { model: TEXT, file: FILE, language: TEXT }, required: ["file"] }],
  ["/v1/embeddings", { properties: { model: TEXT, input: TEXTS }, required: ["input"] }],
  ["/v1/rerank", { properties: { model: TEXT, query: TEXT, documents: TEXTS }, required: ["query", "documents"] }],
];

export const hasBody = (method: string) => ["POST", "PUT", "PATCH"].includes(method);

export function knownSchema(path: string): Schema | undefined {
  return KNOWN.find(([end]) => path.endsWith(end))?.[1];
}

export function knownType(path: string): string | undefined {
  return path.endsWith(TRANSCRIPTIONS) ? "multipart/form-data" : undefined;
}

/** `models` has the names for each path. */
export function endpointsOf(document: unknown, models: unknown): Endpoint[] {
  const isEngine = (item: unknown) => textAt(item, "summary") === "Engine";
  const routes = entriesOf(at(document, "paths")).filter(([path, item]) => isEngine(item) || !OWN_PATHS.includes(path));
  return routes.flatMap(([path, item]) => {
    const names = at(models, path) as string[] | undefined;
    const entries = isEngine(item) ? ofEngine(path) : ofWorker(path, item, document);
    return entries.map((entry, index) => ({
      ...entry,
      id: index ? `${path}?${entry.method.toLowerCase()}` : path,
      models: names,
      hasJobs: [item, at(item, "post")].some((each) => at(each, "x-mosec-jobs") === true),
      needsKey: entry.needsKey || names?.length === 0,
    }));
  });
}

function ofWorker(path: string, item: unknown, document: unknown): Endpoint[] {
  return METHODS.flatMap((method): Endpoint[] => {
    const operation = at(item, method.toLowerCase());
    if (!operation) return [];
    const entry = describe(method, path, operation, document);
    return method === "POST" && path.endsWith(CHAT) ? [{ ...entry, kind: "chat" }, entry] : [entry];
  });
}

function ofEngine(route: string): Endpoint[] {
  const entry = (path: string): Endpoint => ({ ...describe("POST", path, { summary: "Engine" }, {}), kind: "engine" });
  const base = route.replace(/\/$/, "");
  if (base.endsWith(CHAT)) return [{ ...entry(route), kind: "chat" }, entry(route)];
  if (!base.endsWith("/v1")) return [entry(route)];
  return [{ ...entry(base + CHAT), kind: "chat", modelsPath: `${base}/models` }, entry(`${base}/completions`)];
}

export function describe(method: string, path: string, operation: unknown, document: unknown): Endpoint {
  const [requestType, content] = entriesOf(at(operation, "requestBody", "content"))[0] ?? ["application/json", {}];
  const schema = hasBody(method)
    ? resolve(at(content, "schema"), document, true)
    : parameterSchema(listOf(at(operation, "parameters")));
  const responseType = mimeOf(entriesOf(at(operation, "responses", "200", "content"))[0]?.[0] ?? "application/json");
  // See `describe_routes` in gateway/src/pages/openapi.rs.
  const isUndescribed = textAt(operation, "summary").startsWith("Inference by ");
  return {
    id: path,
    kind: "worker",
    method,
    path,
    document,
    summary: textAt(operation, "summary"),
    requestType:
      (schema.properties ? undefined : knownType(path)) ??
      (isUndescribed && isMsgpack(responseType) ? responseType : mimeOf(requestType)),
    responseType,
    isUndescribed,
    schema: schema.properties ? schema : (knownSchema(path) ?? schema),
    isRaw: at(operation, "x-mosec-raw-body") === true,
    needsKey: listOf(at(operation, "security")).length > 0,
    hasJobs: false,
  };
}

export function parameterSchema(parameters: unknown[]): Schema {
  return {
    properties: Object.fromEntries(parameters.map((each) => [textAt(each, "name"), at(each, "schema")])),
    required: parameters.filter((each) => at(each, "required")).map((each) => textAt(each, "name")),
  };
}
