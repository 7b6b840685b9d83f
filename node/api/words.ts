/** Writes lists of names and durations for the sentences of `status`. */

import { formatDuration } from "../system/durations.ts";

/** Maximum number of names in one sentence. */
const NAMES_MAX = 5;

export function named(names: readonly string[]): string {
  const shown = names.slice(0, NAMES_MAX);
  const others = names.length - shown.length;
  if (others > 0) return `${shown.join(", ")} and ${others} more`;
  return shown.length < 2 ? shown.join("") : `${shown.slice(0, -1).join(", ")} and ${shown.at(-1)}`;
}

export function roughly(seconds: number): string {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  const unit = [86_400, 3600].find((each) => seconds >= 2 * each) ?? 60;
  return formatDuration(Math.round(seconds / unit) * unit * 1000);
}
