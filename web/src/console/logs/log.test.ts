import { expect, test } from "vitest";
import type { LogEntry } from "../data/reports";
import { append, EMPTY_LOG, MAX_LINES, readMessages, shorten } from "./log";

test("a log keeps its newest lines, each with its own id", () => {
  const messages = Array.from({ length: MAX_LINES }, (_, index) => ({ entry: {} as LogEntry, display: String(index) }));
  const { lines, isCaughtUp } = append(append(EMPTY_LOG, [...messages, { caught_up: true }]), [
    {},
    ...messages.slice(0, 2),
  ]);
  expect([lines[0]?.display, lines.at(-1)?.display, isCaughtUp]).toEqual(["2", "1", true]);
  expect(new Set(lines.map(({ id }) => id)).size).toBe(MAX_LINES);
});

test("a chunk may end at any byte", async () => {
  const body = new ReadableStream({
    start(controller) {
      for (const byte of new TextEncoder().encode('{"display":"漢\\n"}\n{}\n{"cut'))
        controller.enqueue(Uint8Array.of(byte));
      controller.close();
    },
  });
  const read = [];
  for await (const messages of readMessages(new Response(body))) read.push(...messages);
  expect(read).toEqual([{ display: "漢\n" }, {}]);
});

test.each([
  ["2026-01-02T04:22:27.061969Z   INFO mosec::a.py:report <read|1> bad\n  input", "INFO bad\n  input"],
  ["2026-01-02T04:22:27.061969Z  ERROR mosec::a.py:12 [345]: <find|1> failed", "ERROR <find|1> failed"],
  ["2026-01-02T04:22:27Z GET /printed by the user", "2026-01-02T04:22:27Z GET /printed by the user"],
])("a line does not repeat its columns: %s", (display, text) => {
  expect(shorten({ display, stage: "read", replica: 1 }).text).toBe(text);
});
