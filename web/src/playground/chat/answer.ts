// Reads an answer in the format of OpenAI's chat API.
import type { Exchange } from "../response/exchange";
import { duration } from "../values/units";
import { at, listOf, parseOrNothing, textAt } from "../values/value";

export interface Answer {
  text: string;
  reasoning: string;
  toolCalls: string;
  /** Speed and length, in words. */
  figures: string[];
}

export function answerOf({ parts, text, elapsed }: Pick<Exchange, "parts" | "text" | "elapsed">): Answer {
  // A worker may ignore `stream`.
  const chunks = parts.length ? parts : [{ time: elapsed, value: parseOrNothing(text) }];
  const pieces = chunks
    .map(({ time, value }) => ({ time, ...pieceOf(at(value, "choices", 0)) }))
    .filter((piece) => piece.text || piece.reasoning || piece.toolCalls);
  const tokens = chunks
    .map(({ value }) => at(value, "usage", "completion_tokens"))
    .findLast((count) => typeof count === "number");
  const isCut = chunks.some(({ value }) => at(value, "choices", 0, "finish_reason") === "length");
  const join = (name: "text" | "reasoning" | "toolCalls") => pieces.map((piece) => piece[name]).join("");
  return {
    text: join("text"),
    reasoning: join("reasoning"),
    toolCalls: join("toolCalls"),
    figures: [
      ...speedOf(
        pieces.map(({ time }) => time),
        tokens,
      ),
      ...(isCut ? ["reached the token limit"] : []),
    ],
  };
}

function pieceOf(choice: unknown) {
  const message = at(choice, "delta") ?? at(choice, "message");
  return {
    text: textAt(message, "content") || textAt(message, "refusal"),
    reasoning: textAt(message, "reasoning_content") || textAt(message, "reasoning"),
    toolCalls: listOf(at(message, "tool_calls"))
      .map((call) => textAt(call, "function", "name") + textAt(call, "function", "arguments"))
      .join(""),
  };
}

/** Counts chunks unless the server reports tokens, because a chunk can have several. */
function speedOf(times: number[], tokens?: number): string[] {
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined) return [];
  const [count, unit] = tokens ? [tokens, "token"] : [times.length, "chunk"];
  // The first chunk was generated before the measured time. Chunks that arrive together show no speed.
  const rate =
    last - first >= 20 ? [`${((1000 * count * (1 - 1 / times.length)) / (last - first)).toFixed(1)} ${unit}s/s`] : [];
  return [`first token ${duration(first)}`, ...rate, `${count} ${unit}${count === 1 ? "" : "s"}`];
}
