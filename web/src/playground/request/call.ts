// A request, from which both `fetch` and the code for curl and Python are derived.
import { encode } from "@msgpack/msgpack";
import { isInteger, LosslessNumber } from "lossless-json";
import { leavesOf, mapLeaves, write } from "../values/value";

export type Body =
  /** Files in the value become Base64 in JSON, and bytes in MessagePack. */
  | { kind: "json" | "msgpack"; value: unknown }
  | { kind: "multipart"; parts: [string, string | File][] }
  | { kind: "text"; text: string }
  | { kind: "file"; file: File };

export interface Call {
  method: string;
  url: string;
  /** Without the API key. */
  headers: [string, string][];
  body?: Body;
}

export function filesIn(value: unknown): File[] {
  return leavesOf(value).filter((leaf) => leaf instanceof File);
}

export async function encodeBody(body: Body): Promise<BodyInit> {
  switch (body.kind) {
    case "text":
      return body.text;
    case "file":
      return body.file;
    case "json":
      return write(await withContents(body.value, toBase64));
    case "msgpack":
      return encode(mapLeaves(await withContents(body.value, (bytes) => bytes), toNative), {
        useBigInt64: true,
      }).slice();
    case "multipart":
      return toMultipart(body.parts);
  }
}

/** `FormData` would change each line break of a text to CRLF. */
function toMultipart(parts: [string, string | File][]): Blob {
  const boundary = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const quote = (name: string) => `"${name.replace(/["\r\n]/g, encodeURIComponent)}"`;
  const describe = ({ name, type }: File) =>
    `; filename=${quote(name)}\r\nContent-Type: ${type || "application/octet-stream"}`;
  const chunks = parts.flatMap(([name, value]) => [
    `--${boundary}\r\nContent-Disposition: form-data; name=${quote(name)}`,
    value instanceof File ? describe(value) : "",
    "\r\n\r\n",
    value,
    "\r\n",
  ]);
  return new Blob([...chunks, `--${boundary}--\r\n`], { type: `multipart/form-data; boundary=${boundary}` });
}

async function withContents(value: unknown, convert: (bytes: Uint8Array) => unknown): Promise<unknown> {
  const contents = new Map<unknown, unknown>();
  for (const file of filesIn(value)) contents.set(file, convert(new Uint8Array(await file.arrayBuffer())));
  return mapLeaves(value, (leaf) => contents.get(leaf) ?? leaf);
}

function toBase64(bytes: Uint8Array): string {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/** With `useBigInt64`, the encoder would write a `number` with more than 32 bits as a float. */
function toNative(leaf: unknown): unknown {
  if (!(leaf instanceof LosslessNumber)) return leaf;
  const number = Number(leaf.value);
  if (!isInteger(leaf.value) || Math.abs(number) < 2 ** 31) return number;
  const whole = BigInt(leaf.value);
  if (whole >= 2n ** 64n || whole < -(2n ** 63n)) throw new Error(`${leaf.value} exceeds the 64 bits of MessagePack.`);
  return whole;
}
