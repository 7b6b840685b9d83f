/** Measures how good the forecasts of a run's migrations were. */

import type { Forecast, HopReport } from "../../../node/contract/api.ts";
import { median } from "./statistics.ts";

type Quality = {
  /** Half of the forecasts were off by no more than this fraction. */
  halfWithin: number;
  /** How many migrations ended within the range that the forecast showed. */
  inRange: number;
};

export type ForecastQuality = { forecasts: number; time: Quality; downtime: Quality };

/**
 * How many migrations between two hosts, in either direction, are needed before forecasts are expected to be good.
 */
const LEARNING_HOPS = 3;

type Foretold = HopReport & { forecast: Forecast };

/**
 * Compares forecasts with results. `learned`: count only migrations between two hosts that had at least
 * `LEARNING_HOPS` before. Returns undefined if there was no forecast.
 */
export function forecastQuality(
  hops: readonly HopReport[],
  { learned = false } = {},
): ForecastQuality | undefined {
  const foretold = hops.filter((hop, index): hop is Foretold => {
    const before = hops.slice(0, index).filter((other) => pairOf(other) === pairOf(hop)).length;
    return hop.forecast !== undefined && (!learned || before >= LEARNING_HOPS);
  });
  if (foretold.length === 0) return undefined;
  const of = (pick: (hop: Foretold) => [ms: number, expected: Forecast["total"]]): Quality => {
    const outcomes = foretold.map(pick);
    return {
      halfWithin: median(outcomes.map(([ms, { likelyMs }]) => Math.abs(ms / likelyMs - 1))),
      inRange: outcomes.filter(([ms, { lowMs, highMs }]) => ms >= lowMs && ms <= highMs).length,
    };
  };
  return {
    forecasts: foretold.length,
    time: of(({ totalMs, forecast }) => [totalMs, forecast.total]),
    downtime: of(({ downtimeMs, forecast }) => [downtimeMs, forecast.downtime]),
  };
}

/**
 * Formats the result: one line for all forecasts, and one for those after the first migrations of each pair of hosts.
 * Empty if there were no forecasts.
 */
export function formatForecastQuality(hops: readonly HopReport[]): string {
  return [
    sentenceOf("Forecasts", forecastQuality(hops)),
    sentenceOf(`After ${LEARNING_HOPS} hops of a pair`, forecastQuality(hops, { learned: true })),
  ].join("");
}

function sentenceOf(which: string, quality: ForecastQuality | undefined): string {
  if (quality === undefined) return "";
  const { forecasts, time, downtime } = quality;
  const of = ({ halfWithin, inRange }: Quality): string =>
    `half within ${Math.round(halfWithin * 100)} %, ${inRange} of ${forecasts} in the range`;
  return `${which}: time ${of(time)}; downtime ${of(downtime)}.\n`;
}

function pairOf({ from, to }: Pick<HopReport, "from" | "to">): string {
  return [from, to].sort().join(" ");
}
