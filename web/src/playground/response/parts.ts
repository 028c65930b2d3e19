// The events or lines of a stream.
import { createParser } from "eventsource-parser";
import { isEvents } from "../values/media";
import { parseOrNothing, textAt } from "../values/value";

export interface Part {
  time: number;
  event?: string;
  data: string;
  /** The decoded data, if it is JSON. */
  value: unknown;
}

/** Returns a function that takes the text of a stream in pieces of any size. */
export function splitter(mime: string, now: () => number, add: (part: Part) => void): (text: string) => void {
  const onEvent = ({ data, event }: { data: string; event?: string }) =>
    add({ time: now(), event, data, value: parseOrNothing(data) });
  const parser = createParser({ onEvent });
  if (isEvents(mime)) return (text) => parser.feed(text);
  let rest = "";
  return (text) => {
    const lines = (rest + text).split("\n");
    rest = lines.pop() ?? "";
    for (const data of lines) if (data.trim()) onEvent({ data });
  };
}

/** Returns the generated text in a part of a common format. */
export function textOf({ value }: Part): string {
  if (textAt(value, "type").endsWith(".done")) return ""; // repeats the earlier parts
  return (
    textAt(value) ||
    textAt(value, "text") ||
    textAt(value, "delta") ||
    textAt(value, "choices", 0, "text") ||
    textAt(value, "choices", 0, "delta", "content")
  );
}

/** Returns the error of a stream that failed after its status was sent. */
export function errorIn(parts: Part[]): string | undefined {
  return parts
    .map(({ value, event, data }) => textAt(value, "error", "message") || (event === "error" ? data : ""))
    .find(Boolean);
}
