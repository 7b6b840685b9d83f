/** Durations as users write them: `90s`, `30m`, `24h`, `7d`, `1w`, `1.5 h`, `20 min`. */

const UNITS_MS: readonly (readonly [unit: RegExp, ms: number])[] = [
  [/^(?:ms|millis\w*)$/i, 1],
  [/^s(?:ecs?|econds?)?$/i, 1000],
  [/^m(?:ins?|inutes?)?$/i, 60_000],
  [/^h(?:rs?|ours?)?$/i, 3_600_000],
  [/^d(?:ays?)?$/i, 86_400_000],
  [/^w(?:eeks?)?$/i, 604_800_000],
];

/** Reads a duration and returns it in milliseconds. Returns undefined if `text` is none, or has no unit. */
export function parseDuration(text: string): number | undefined {
  const [, count = "", unit = ""] = /^\s*(\d{1,6}(?:[.,]\d{1,3})?)\s*([a-z]+)\.?\s*$/i.exec(text) ?? [];
  const unitMs = UNITS_MS.find(([pattern]) => pattern.test(unit))?.[1];
  return unitMs === undefined ? undefined : Math.round(Number(count.replace(",", ".")) * unitMs);
}
