import { expect, test } from "vitest";
import { answerOf } from "../chat/answer";
import { contentOf } from "./content";
import { receive } from "./exchange";
import { textOf } from "./parts";
import { barsOf } from "./timing";

const bytesOf = (text: string) => new TextEncoder().encode(text);

function receiveBytewise(text: string, type: string, breaks = false) {
  const bytes = [...bytesOf(text)];
  const body = new ReadableStream({
    pull(controller) {
      if (bytes.length) controller.enqueue(Uint8Array.from(bytes.splice(0, 1)));
      else if (breaks) controller.error(new TypeError("reset"));
      else controller.close();
    },
  });
  const response = new Response(body, { headers: { "content-type": type } });
  return receive(
    () => Promise.resolve(response),
    new AbortController().signal,
    () => undefined,
  );
}

test.each([
  ["text/event-stream; charset=utf-8", ':\r\n\r\ndata: {"text": "é"}\r\n\r\ndata: "🙂"\n\n'],
  ["application/x-ndjson", '{"text": "é"}\n\n"🙂"'],
])("%s may be split anywhere", async (type, text) => {
  expect((await receiveBytewise(text, type)).parts.map(textOf)).toEqual(["é", "🙂"]);
  expect((await receiveBytewise(text, type, true)).state).toBe("broken");
});

test("stages get one bar each, and calls are nested", () => {
  const header =
    'total;dur=20, gateway;dur=1, queue-2;desc="a, b";dur=2, shm-2;desc="a, b";dur=1, worker-2;desc="a, b";dur=16, call-1;desc="c";dur=9, worker-1;desc="c";dur=4, miss, start;dur=500';
  expect(barsOf(header)).toMatchObject([
    { name: "Pipeline start", millis: 500 },
    { name: "Gateway", millis: 1 },
    { name: "a, b", millis: 19, isNested: false, segments: { queue: 2, worker: 16, other: 1 } },
    { name: "c", millis: 9, isNested: true, segments: { worker: 4, other: 5 } },
  ]);
});

test("embedded images are found by their content", () => {
  const svg = `data:image/svg+xml;base64,${btoa("<svg></svg>".padEnd(60))}`;
  const { media, text } = contentOf(bytesOf(JSON.stringify([btoa("\x89PNG".padEnd(60)), svg])), "application/json");
  expect(media.map(({ type }) => type)).toEqual(["image/png"]);
  expect(text).toContain(svg);
});

test("the speed of an answer counts from its first text", () => {
  const parts = ["", "a", "b", "c"].map((content, index) => ({
    time: 100 * index,
    data: "",
    value: { choices: [{ delta: { content } }] },
  }));
  const usage = { time: 900, data: "", value: { choices: [], usage: { completion_tokens: 6 } } };
  expect(answerOf({ parts, text: "", elapsed: 900 }).figures).toEqual([
    "first token 100 ms",
    "10.0 chunks/s",
    "3 chunks",
  ]);
  expect(answerOf({ parts: [...parts, usage], text: "", elapsed: 900 }).figures).toEqual([
    "first token 100 ms",
    "20.0 tokens/s",
    "6 tokens",
  ]);
});
