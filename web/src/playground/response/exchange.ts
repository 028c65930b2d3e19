// Reads a response while it arrives. Times are milliseconds since the start of the request.
import { isEvents, isLines, isText, mimeOf } from "../values/media";
import { size } from "../values/units";
import { messageOf } from "../values/value";
import { contentOf, MAX_CHARACTERS, type Content } from "./content";
import { splitter, type Part } from "./parts";

export interface Exchange {
  state: "running" | "complete" | "stopped" | "broken";
  elapsed: number;
  head?: Pick<Response, "ok" | "status" | "statusText" | "headers">;
  /** Until then, the page has encoded the body or asked an engine for its models. */
  sentAt: number;
  headAt: number;
  mime: string;
  bytes: number;
  /** The start of a body of text. */
  text: string;
  parts: Part[];
  body?: Blob;
  content?: Content;
  /** The reason of the state `broken`. */
  failure?: string;
}

const REPORT_MILLIS = 50;
/** An endless stream would otherwise fill the memory of the tab. */
const MAX_BYTES = 200e6;

/** Calls `report` at the start, periodically, and at the end. Never fails. */
export async function receive(
  start: (markSent: () => void) => Promise<Response>,
  signal: AbortSignal,
  report: (exchange: Exchange) => void,
): Promise<Exchange> {
  const exchange: Exchange = {
    state: "running",
    elapsed: 0,
    sentAt: 0,
    headAt: 0,
    mime: "",
    bytes: 0,
    text: "",
    parts: [],
  };
  const chunks: BlobPart[] = [];
  const began = performance.now();
  const now = () => performance.now() - began;
  const timer = setInterval(() => report({ ...exchange, elapsed: now() }), REPORT_MILLIS);
  report({ ...exchange });
  try {
    await read(await start(() => (exchange.sentAt = now())), exchange, chunks, now);
    exchange.state = "complete";
  } catch (error) {
    exchange.state = signal.aborted ? "stopped" : "broken";
    exchange.failure =
      error instanceof TypeError
        ? `The connection failed (${error.message}). Check that the server is running, and read its log.`
        : messageOf(error);
  }
  clearInterval(timer);
  exchange.elapsed = now();
  exchange.body = new Blob(chunks, { type: "application/octet-stream" });
  if (!exchange.parts.length)
    exchange.content = contentOf(new Uint8Array(await exchange.body.arrayBuffer()), exchange.mime);
  report(exchange);
  return exchange;
}

async function read(response: Response, exchange: Exchange, chunks: BlobPart[], now: () => number) {
  const mime = mimeOf(response.headers.get("content-type") ?? "");
  Object.assign(exchange, { head: response, headAt: now(), mime });
  const feed = isEvents(mime) || isLines(mime) ? splitter(mime, now, (part) => exchange.parts.push(part)) : undefined;
  const decoder = new TextDecoder();
  const write = (chunk: Uint8Array<ArrayBuffer>) => {
    chunks.push(chunk);
    exchange.bytes += chunk.length;
    if (exchange.bytes > MAX_BYTES) throw new Error(`The response exceeds ${size(MAX_BYTES)}: use curl for it.`);
    const text = isText(mime) || !response.ok ? decoder.decode(chunk, { stream: true }) : "";
    if (feed) feed(text);
    else if (exchange.text.length < MAX_CHARACTERS) exchange.text += text;
  };
  await response.body?.pipeTo(new WritableStream({ write }));
  if (isLines(mime)) feed?.("\n");
}
