// Values of requests and results: those of JSON, files and bytes. Numbers keep their digits, as seeds and ids need.
import { LosslessNumber } from "lossless-json";

const LINE_WIDTH = 72;

export function isRecord(value: unknown): value is Record<string, unknown> {
  const isLeaf = [Array, Blob, Uint8Array, Date, LosslessNumber].some((type) => value instanceof type);
  return typeof value === "object" && value !== null && !isLeaf;
}

export function listOf(value: unknown): unknown[] {
  return Array.isArray(value) ? value : [];
}

export function entriesOf(value: unknown): [string, unknown][] {
  return isRecord(value) ? Object.entries(value) : [];
}

/** Returns a nested value, or `undefined` if the value has another shape. */
export function at(value: unknown, ...path: (string | number)[]): unknown {
  return path.reduce(
    (parent, key) => (typeof key === "number" ? listOf(parent)[key] : isRecord(parent) ? parent[key] : undefined),
    value,
  );
}

export function textAt(value: unknown, ...path: (string | number)[]): string {
  const found = at(value, ...path);
  return typeof found === "string" ? found : "";
}

export function leavesOf(value: unknown): unknown[] {
  return Array.isArray(value) || isRecord(value) ? Object.values(value).flatMap(leavesOf) : [value];
}

export function mapLeaves(value: unknown, change: (leaf: unknown) => unknown): unknown {
  if (Array.isArray(value)) return value.map((item) => mapLeaves(item, change));
  if (!isRecord(value)) return change(value);
  return Object.fromEntries(Object.entries(value).map(([name, item]) => [name, mapLeaves(item, change)]));
}

export function jsonLeaf(leaf: unknown): string {
  return leaf instanceof LosslessNumber || typeof leaf === "bigint" || typeof leaf === "number"
    ? leaf.toString()
    : JSON.stringify(leaf ?? null);
}

/** Writes JSON, or with another `writeLeaf` Python. Short values and lists of numbers stay on one line. */
export function write(value: unknown, writeLeaf = jsonLeaf, indent = "  "): string {
  const isList = Array.isArray(value);
  if (!isList && !isRecord(value)) return writeLeaf(value);
  const items = Object.entries(value).map(
    ([name, item]) => (isList ? "" : `${JSON.stringify(name)}: `) + write(item, writeLeaf, indent),
  );
  const [open, close] = isList ? ["[", "]"] : ["{", "}"];
  const line = items.join(", ");
  if (line.length <= LINE_WIDTH || items.every((item) => /^-?\d/.test(item))) return open + line + close;
  return `${open}\n${indent}${items.join(",\n").replaceAll("\n", `\n${indent}`)}\n${close}`;
}

/** Returns `undefined` if `read` fails. */
export function attempt<T>(read: () => T): T | undefined {
  try {
    return read();
  } catch {
    return undefined;
  }
}

export function parseOrNothing(text: string): unknown {
  return attempt((): unknown => JSON.parse(text));
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}
