import { expect, test } from "vitest";
import { formatDuration } from "../../../node/system/durations.ts";

test.each([
  [0.44, "0.4 ms"],
  [245.2, "245 ms"],
  [1500, "1.5 s"],
  [80_000, "1 min 20 s"],
  [300_900, "5 min"],
  [86_460_000, "24 h 1 min"],
  [273_600_000, "3 days 4 h"],
])("%d ms are written as %s", (ms, text) => {
  expect(formatDuration(ms)).toBe(text);
});
