import { expect, it } from "vitest";
import { ClockRates } from "../../../../node/control/failover/clock-rates.ts";

/** Returns the highest rate that a minute of renewals shows. `delayMs` lies before the voter's answer. */
function highestRate(theirs: (ms: number) => number, delayMs = (_ms: number) => 1): number {
  const clocks = new ClockRates();
  let highest = 0;
  for (let sentAtMs = 0; sentAtMs <= 60_000; sentAtMs += 2_000) {
    const answeredAtMs = sentAtMs + delayMs(sentAtMs);
    clocks.see("beta", { sentAtMs, answeredAtMs, theirsMs: theirs(answeredAtMs) });
    highest = Math.max(highest, clocks.of("beta"));
    expect(clocks.of("gamma")).toBe(1);
  }
  return highest;
}

it("finds a clock that runs more than 1 % faster", () => {
  expect(highestRate((ms) => 7e6 + 1.25 * ms)).toBeCloseTo(1.25, 3);
  expect(highestRate((ms) => 1.02 * ms)).toBeCloseTo(1.02, 3);
});

it.each([
  ["a clock within 1 %", (ms: number) => 1.009 * ms],
  ["a slower clock", (ms: number) => ms / 2],
  ["a jump", (ms: number) => (ms < 25_000 ? ms : ms + 600_000)],
  ["a reboot", (ms: number) => (ms < 25_000 ? ms + 7e6 : ms - 25_000)],
])("takes %s for no fast clock", (_, theirs) => {
  expect(highestRate(theirs)).toBe(1);
});

it("takes a growing queue for no fast clock", () => {
  const same = (ms: number): number => ms;
  expect(highestRate(same, (ms) => ms / 5)).toBe(1);
});

it("says how much earlier the promise of a fast voter ends", () => {
  const clocks = new ClockRates();
  for (const ms of [0, 10_000, 20_000])
    clocks.see("beta", { sentAtMs: ms, answeredAtMs: ms, theirsMs: 1.25 * ms });
  expect([clocks.earlierMs("beta", 25_000), clocks.earlierMs("gamma", 25_000)]).toEqual([5_000, 0]);
});
