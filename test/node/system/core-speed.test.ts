import { expect, test } from "vitest";
import { leastSlowness } from "../../../node/system/core-speed.ts";

/** Asks for the slowness every 100 ms for an hour. The last of the times repeats. */
function anHourWith(timesMs: number[]) {
  let [nowMs, measured] = [0, 0];
  const slowness = leastSlowness(
    () => timesMs[measured++] ?? timesMs.at(-1)!,
    () => nowMs,
  );
  const answers = new Set<number>();
  for (; nowMs < 3_600_000; nowMs += 100) answers.add(Math.round(slowness()));
  return { answers: [...answers], measured };
}

test("one busy moment does not make a processor slow for the daemon's life", () => {
  expect(anHourWith([1.2, 0.5, 9])).toEqual({ answers: [4, 1], measured: 2 });
});

test("a slow processor keeps its best result, and is seldom measured", () => {
  expect(anHourWith([9, 6, 12])).toEqual({ answers: [30, 20], measured: 9 });
});
