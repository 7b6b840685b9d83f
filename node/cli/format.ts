/** Formats numbers, sizes and times for people. JSON output does not use this file. */

import type { Forecast } from "../contract/api.ts";
import { formatDuration } from "../system/durations.ts";

const ORDINALS = new Intl.PluralRules("en", { type: "ordinal" });
const SUFFIXES: Readonly<Record<string, string>> = { one: "st", two: "nd", few: "rd" };

/** Writes `3` as "3rd". */
export function formatOrdinal(number: number): string {
  return `${number}${SUFFIXES[ORDINALS.select(number)] ?? "th"}`;
}

export { formatDuration };

/** Formats a duration that is not known exactly: rounds it to two digits. */
export function formatRough(ms: number): string {
  return formatDuration(ms > 0 ? Number(ms.toPrecision(2)) : 0);
}

/** Writes 0.021 as "2.1 %". */
export function formatPercent(share: number): string {
  return `${Number((share * 100).toPrecision(2))} %`;
}

/** A forecast with its range: "20 s (18 s to 24 s)". */
export function formatExpected({ likelyMs, lowMs, highMs, isGuess }: Forecast["total"]): string {
  const range = `${formatRough(lowMs)} to ${formatRough(highMs)}`;
  return `${isGuess ? "guess: " : ""}${formatRough(likelyMs)} (${range})`;
}

/** Which host reported the row, and how long ago: "beta, 3 s ago". */
export function formatSeen(row: { seenBy: string; ageSeconds: number }): string {
  return row.ageSeconds < 1
    ? `${row.seenBy}, now`
    : `${row.seenBy}, ${formatDuration(row.ageSeconds * 1000)} ago`;
}

export function formatCount(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

/** How many blocks were sent more than once: "46", or "46 (12 after a lost link)". */
export function formatResent({
  blocksResent,
  blocksResentAfterLoss = 0,
}: {
  blocksResent: number;
  blocksResentAfterLoss?: number;
}): string {
  return blocksResentAfterLoss === 0
    ? `${blocksResent}`
    : `${blocksResent} (${blocksResentAfterLoss} after a lost link)`;
}
