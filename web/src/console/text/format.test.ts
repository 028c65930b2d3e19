import { expect, test } from "vitest";
import { count, date, duration, matches, percent, rate, share, size, summarize, tenths } from "./format";

test("an unknown figure is different from zero", () => {
  for (const format of [count, duration, percent, rate, share, size, tenths]) {
    expect([format(null), format(undefined), format(0)[0]]).toEqual(["–", "–", "0"]);
  }
  expect(date("")).toBe("–");
});

test("figures get a fitting unit", () => {
  expect([0.0042, 0.123, 12.4, 999.7, 1540, 600_000].map(duration)).toEqual([
    "0 ms",
    "0.1 ms",
    "12 ms",
    "1 s",
    "1.5 s",
    "10 min",
  ]);
  expect([512, 1536, 80 * 2 ** 30].map(size)).toEqual(["512 B", "1.5 KiB", "80 GiB"]);
  expect([0.04, 42_712.3].map(rate)).toEqual(["0.04/s", "42,712/s"]);
});

test("the summary of a traceback is its exception", () => {
  expect(summarize("exited\nTraceback (most recent call last):\n  File\nOSError: no\n")).toBe("OSError: no");
  expect(summarize('...\n  File "a.py"\n    load()\nOSError: no\nSee the docs.')).toBe("OSError: no");
  expect(summarize("killed\nlast output")).toBe("killed");
});

test("a search needs all words, and has no patterns", () => {
  expect(["", " FAIL ocr", "ocr chat", ".*"].map((search) => matches(search, ["ocr", "failed"]))).toEqual([
    true,
    true,
    false,
    false,
  ]);
});
