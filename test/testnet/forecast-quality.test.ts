import { expect, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import { forecastQuality, formatForecastQuality } from "../../testnet/harness/figures/forecast-quality.ts";
import { hopReport } from "../node/api/samples.ts";

/** A hop that took 1 s and paused for 100 ms. `foretoldMs`: how long it should have taken. */
function hop(from: string, to: string, foretoldMs?: number): HopReport {
  const report = { ...hopReport, from, to, totalMs: 1_000, downtimeMs: 100 };
  if (foretoldMs === undefined) return report;
  const range = { isGuess: false, lowMs: 90, highMs: 1_100 };
  const forecast = { total: { ...range, likelyMs: foretoldMs }, restsOn: [] };
  return { ...report, forecast: { ...forecast, downtime: { ...range, lowMs: 200, likelyMs: 100 } } };
}

test("forecasts are compared with the measured times, and once more for hosts that already know each other", () => {
  const hops = [
    hop("A", "B"),
    hop("B", "A", 500),
    hop("A", "B", 2_000),
    hop("B", "A", 1_000),
    hop("B", "C", 250),
  ];
  expect(forecastQuality(hops)).toMatchObject({
    forecasts: 4,
    time: { inRange: 4 },
    downtime: { inRange: 0 },
  });
  expect(formatForecastQuality(hops)).toBe(
    "Forecasts: time half within 75 %, 4 of 4 in the range; downtime half within 0 %, 0 of 4 in the range.\n" +
      "After 3 hops of a pair: time half within 0 %, 1 of 1 in the range; downtime half within 0 %, 0 of 1 in the range.\n",
  );
});

test("a run without forecasts prints nothing about them", () => {
  expect(formatForecastQuality([hop("A", "B")])).toBe("");
});
