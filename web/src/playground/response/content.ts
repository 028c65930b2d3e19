// Decides how a complete body is shown.
import { decode } from "@msgpack/msgpack";
import { parse } from "lossless-json";
import { asMedia, isMsgpack, isText } from "../values/media";
import { size } from "../values/units";
import { attempt, jsonLeaf, write } from "../values/value";

export interface Content {
  /** The actual type, which may differ from the declared one. */
  mime: string;
  text: string;
  media: Blob[];
  /** Whether the text shows a value of JSON or MessagePack. */
  isDecoded?: boolean;
}

/** Longer texts make the page slow. The download has the rest. */
export const MAX_CHARACTERS = 100_000;
const MAX_DECODED_BYTES = 30e6;
const MAX_MEDIA = 32;

export function contentOf(bytes: Uint8Array, mime: string): Content {
  const whole = bytes.length ? asMedia(bytes, mime) : undefined;
  if (whole) return { mime: whole.type, text: "", media: [whole] };
  const text = attempt(() => new TextDecoder("utf-8", { fatal: !mime.startsWith("text/") }).decode(bytes));
  if (bytes.length <= MAX_DECODED_BYTES && (isMsgpack(mime) || mime.endsWith("json"))) {
    const decoded = attempt(() =>
      ofValue(isMsgpack(mime) ? decode(bytes, { useBigInt64: true }) : parse(text ?? ""), mime),
    );
    if (decoded) return decoded;
  }
  if (text !== undefined && !text.includes("\0")) return { mime, text, media: [] };
  return { mime: isText(mime) ? "application/octet-stream" : mime, text: "", media: [] };
}

function ofValue(value: unknown, mime: string): Content {
  const media: Blob[] = [];
  const text = write(value, (leaf) => {
    const blob = media.length < MAX_MEDIA ? asMedia(leaf) : undefined;
    if (!blob) return leaf instanceof Uint8Array ? `<bytes, ${size(leaf.length)}>` : jsonLeaf(leaf);
    media.push(blob);
    return `<${blob.type}, ${size(blob.size)}>`;
  });
  return { mime, text, media, isDecoded: true };
}
