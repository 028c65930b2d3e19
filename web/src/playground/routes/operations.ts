// Reads an engine's own OpenAPI document.
import { at, entriesOf, listOf, messageOf, textAt } from "../values/value";
import { describe, hasBody, METHODS, parameterSchema, type Endpoint } from "./endpoints";
import { getJson } from "./gateway";
import { resolve } from "./schema";

export type Operation = Pick<
  Endpoint,
  "method" | "path" | "requestType" | "responseType" | "schema" | "parameters" | "document"
>;

/** The names that FastAPI and BentoML use. */
const DOCUMENTS = ["/openapi.json", "/docs.json"];
/** A browser would resolve these parts of a path, which could then lead to another pipeline. */
const LEAVES_ROUTE = /\/(\.|%2e){2}([/?# ]|$)|^\/\/|[\\\t\r\n]/i;

/** Asks only for paths of this route, because other pipelines must not get the key. */
export async function loadOperations(route: string, key: string, model?: string): Promise<Operation[]> {
  const query = model ? `?model=${encodeURIComponent(model)}` : "";
  const failures = [];
  for (const path of route.endsWith(".json") ? [route] : DOCUMENTS.map((name) => route.replace(/\/$/, "") + name)) {
    try {
      const operations = operationsOf(await getJson(path + query, key), path.slice(0, path.lastIndexOf("/")));
      if (operations.length) return operations;
      failures.push(`${path} has no operations`);
    } catch (error) {
      failures.push(error instanceof SyntaxError ? `${path} is not JSON` : messageOf(error));
    }
  }
  throw new Error(`Found no OpenAPI document: ${failures.join(", and ")}. If it has another path, add a route for it.`);
}

/** `base` is the public directory of the document. */
export function operationsOf(document: unknown, base: string): Operation[] {
  const items = entriesOf(at(document, "paths")).filter(([path]) => path.startsWith("/"));
  // An app that gets the whole path has it in its document. One behind `strip` may name the prefix as its server.
  const isWhole = textAt(document, "servers", 0, "url") !== base && items.some(([path]) => path.startsWith(`${base}/`));
  return items.flatMap(([own, item]) =>
    METHODS.flatMap((method) => {
      const operation = at(item, method.toLowerCase());
      const path = isWhole ? own : base + own;
      if (!operation || LEAVES_ROUTE.test(path) || !`${path}/`.startsWith(`${base}/`)) return [];
      const requestBody = resolve(at(operation, "requestBody"), document);
      const { requestType, responseType, schema } = describe(method, path, { ...operation, requestBody }, document);
      const parameters = [item, operation]
        .flatMap((each) => listOf(at(each, "parameters")))
        .map((each) => resolve(each, document))
        .filter((each) => each.in === "path" || each.in === "query");
      return {
        method,
        path,
        requestType,
        responseType,
        document,
        schema: hasBody(method) ? schema : {},
        parameters: parameterSchema(parameters),
      };
    }),
  );
}
