/** Says how good earlier forecasts were, and so how far the next one may be off. */

/**
 * For earlier migrations, the newest first: the real time divided by the forecast time. Above 1, the migration took
 * longer.
 */
export type Ratios = readonly number[];

/**
 * At most this many of the newest migrations are used for the range of a forecast. More would not help much: with 19
 * of them, nine of ten new migrations already lie between the smallest and the largest ratio.
 */
export const OUTCOMES_MAX = 20;
/** With fewer earlier migrations than this, a forecast is called a guess. */
export const OUTCOMES_MIN = 5;
/**
 * While there are no earlier migrations, the total time may be half or twice the forecast. Downtimes are short, so a
 * single slow disk access changes them more: they may be a third or three times the forecast.
 */
const UNKNOWN = { totalMs: 2, downtimeMs: 3 };
/** One in twenty new migrations may take less time than the forecast range, and one in twenty may take more. */
const OUTSIDE = 0.05;

/**
 * Returns two factors: nine of ten migrations take between `low` and `high` times the forecast. A few earlier
 * migrations do not show how much the time can vary. If there are only a few, the range is widened towards the
 * default in `UNKNOWN`.
 */
export function rangeOf(ratios: Ratios, of: keyof typeof UNKNOWN): { low: number; high: number } {
  const unknown = Math.log(UNKNOWN[of]);
  const logs = ratios.slice(0, OUTCOMES_MAX).map((ratio) => Math.log(ratio));
  const negated = logs.map((log) => -log);
  return {
    low: Math.min(1, Math.exp(-edgeOf(negated, unknown))),
    high: Math.max(1, Math.exp(edgeOf(logs, unknown))),
  };
}

/**
 * Returns the limit that only one in twenty new values will exceed. `logs`: the logarithms of the earlier ratios.
 * With fewer than 19 of them, the limit lies between the largest one and `unknown`, if that is larger.
 */
function edgeOf(logs: readonly number[], unknown: number): number {
  const sorted = logs.toSorted((a, b) => b - a);
  const values = [Math.max(unknown, sorted[0] ?? 0), ...sorted];
  const rank = OUTSIDE * (sorted.length + 1);
  const above = values[Math.floor(rank)]!;
  const below = values[Math.ceil(rank)] ?? above;
  return above + (below - above) * (rank % 1);
}

/**
 * How accurate past forecasts were. `halfWithin`: half of the forecasts were off by no more than this fraction.
 * `worst`: the real time divided by the forecast, where the two differed most.
 */
export type Accuracy = { forecasts: number; halfWithin: number; worst: number };

export function accuracyOf(ratios: Ratios): Accuracy | undefined {
  const newest = ratios.slice(0, OUTCOMES_MAX);
  const byError = newest.toSorted((a, b) => Math.abs(Math.log(a)) - Math.abs(Math.log(b)));
  const worst = byError.at(-1);
  if (worst === undefined) return undefined;
  const errors = newest.map((ratio) => Math.abs(ratio - 1)).sort((a, b) => a - b);
  return { forecasts: newest.length, halfWithin: errors[(errors.length - 1) >> 1]!, worst };
}
