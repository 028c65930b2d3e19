// A blob has the origin of this page, and users can open it in a tab. It must never get a type with scripts, such as SVG.
import { attempt } from "./value";

const EXTENSIONS = new Map(
  Object.entries({
    "image/png": "png",
    "image/jpeg": "jpg",
    "image/gif": "gif",
    "image/webp": "webp",
    "image/avif": "avif",
    "image/bmp": "bmp",
    "audio/mpeg": "mp3",
    "audio/wav": "wav",
    "audio/x-wav": "wav",
    "audio/ogg": "ogg",
    "audio/opus": "opus",
    "audio/flac": "flac",
    "audio/aac": "aac",
    "audio/mp4": "m4a",
    "audio/webm": "webm",
    "video/mp4": "mp4",
    "video/webm": "webm",
  }),
);
const SIGNATURES: [RegExp, string][] = [
  [/^\x89PNG/, "image/png"],
  [/^\xff\xd8\xff/, "image/jpeg"],
  [/^GIF8[79]a/, "image/gif"],
  [/^RIFF.{4}WEBP/s, "image/webp"],
  [/^RIFF.{4}WAVE/s, "audio/wav"],
  [/^ID3[^\s -~]/, "audio/mpeg"],
  [/^OggS\0/, "audio/ogg"],
  [/^fLaC[\0\x80]/, "audio/flac"],
];

export const isMedia = (mime: string) => EXTENSIONS.has(mime);
export const isMsgpack = (mime: string) => mime.endsWith("msgpack");
export const isLines = (mime: string) => /(ndjson|jsonl)$/.test(mime);
export const isEvents = (mime: string) => mime === "text/event-stream";
export const isText = (mime: string) => /^text\/|(json|jsonl|xml)$/.test(mime);

/** Removes the parameters of a content type. */
export function mimeOf(contentType: string): string {
  return contentType.replace(/;.*/s, "").trim().toLowerCase();
}

export function fileName(mime: string): string {
  return `result.${EXTENSIONS.get(mime) ?? (mime === "application/json" ? "json" : isText(mime) ? "txt" : "bin")}`;
}

/** Recognizes images and audio in bytes or Base64. The content counts first, because many workers declare no type. */
export function asMedia(value: unknown, declared = ""): Blob | undefined {
  const bytes = typeof value === "string" ? fromBase64(value) : value;
  if (!(bytes instanceof Uint8Array)) return undefined;
  const start = String.fromCharCode(...bytes.subarray(0, 12));
  const type = SIGNATURES.find(([signature]) => signature.test(start))?.[1] ?? declared;
  return isMedia(type) ? new Blob([bytes.slice()], { type }) : undefined;
}

function fromBase64(text: string): Uint8Array | undefined {
  if (text.length < 40) return undefined;
  return attempt(() => Uint8Array.from(atob(text.replace(/^data:[^,]*;base64,/, "")), (byte) => byte.charCodeAt(0)));
}
