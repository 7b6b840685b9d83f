/** Reads and writes durations. Users may type `90s`, `30m`, `24h`, `7d`, `1w`, `1.5 h`, `20 min`. */

const UNITS_MS: readonly (readonly [unit: RegExp, ms: number])[] = [
  [/^(?:ms|millis\w*)$/i, 1],
  [/^s(?:ecs?|econds?)?$/i, 1000],
  [/^m(?:ins?|inutes?)?$/i, 60_000],
  [/^h(?:rs?|ours?)?$/i, 3_600_000],
  [/^d(?:ays?)?$/i, 86_400_000],
  [/^w(?:eeks?)?$/i, 604_800_000],
];

/** Parses a duration into milliseconds. Returns undefined if `text` is invalid or has no unit. */
export function parseDuration(text: string): number | undefined {
  const [, count = "", unit = ""] = /^\s*(\d{1,6}(?:[.,]\d{1,3})?)\s*([a-z]+)\.?\s*$/i.exec(text) ?? [];
  const unitMs = UNITS_MS.find(([pattern]) => pattern.test(unit))?.[1];
  return unitMs === undefined ? undefined : Math.round(Number(count.replace(",", ".")) * unitMs);
}

/** Writes a duration with at most two units: `245 ms`, `1.5 s`, `5 min`, `1 h 19 min`, `3 days 4 h`. */
export function formatDuration(ms: number): string {
  if (ms < 1000) return `${Number(ms.toFixed(ms < 10 ? 1 : 0))} ms`;
  if (ms < 60_000) return `${Number((ms / 1000).toFixed(1))} s`;
  const inUnits = (unitMs: number, unit: string, restMs: number, restUnit: string): string => {
    const rest = Math.floor((ms % unitMs) / restMs);
    return `${Math.floor(ms / unitMs)} ${unit}${rest === 0 ? "" : ` ${rest} ${restUnit}`}`;
  };
  if (ms < 3_600_000) return inUnits(60_000, "min", 1000, "s");
  if (ms < 2 * 86_400_000) return inUnits(3_600_000, "h", 60_000, "min");
  return inUnits(86_400_000, "days", 3_600_000, "h");
}
