/** Sizes, durations and times as the page shows them. */

import { formatDuration } from "../system/durations.ts";

const UNITS = [
  [2 ** 40, "TiB"],
  [2 ** 30, "GiB"],
  [2 ** 20, "MiB"],
  [2 ** 10, "KiB"],
] as const;

export function size(bytes: number): string {
  const [unit, name] = UNITS.find(([each]) => bytes >= each) ?? [1, "B"];
  if (bytes === 0) return "nothing";
  const value = bytes / unit;
  return `${value.toFixed(value < 10 ? 1 : 0).replace(/\.0$/, "")} ${name}`;
}

export function rate(bytesPerSecond: number): string {
  return bytesPerSecond === 0 ? "nothing" : `${size(bytesPerSecond)}/s`;
}

/** Writes a size for a narrow column, for example `7M`. */
export function shortSize(bytes: number): string {
  return bytes === 0 ? "0" : size(bytes).replace(/(\.\d)? (\w)?(?:iB|B)$/, "$2");
}

export function span(seconds: number): string {
  if (seconds >= 60) return formatDuration(Math.floor(seconds / 60) * 60_000);
  return formatDuration((seconds < 1 ? seconds : Math.round(seconds)) * 1000);
}

export function ago(seconds: number): string {
  return seconds < 2 ? "now" : `${span(seconds)} ago`;
}

export function clock(at: string | number, { seconds = false } = {}): string {
  const time = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" } as const;
  return new Date(at).toLocaleTimeString("en-GB", seconds ? { ...time, second: "2-digit" } : time);
}

/** Returns the day of a time as people would say it: Today, Yesterday, 18 December. */
export function day(at: string | number, nowMs: number): string {
  const midnight = (ms: number): number => new Date(ms).setHours(0, 0, 0, 0);
  const days = Math.round((midnight(nowMs) - midnight(new Date(at).getTime())) / 86_400_000);
  if (days === 0) return "Today";
  return days === 1
    ? "Yesterday"
    : new Date(at).toLocaleDateString("en-GB", { day: "numeric", month: "long" });
}

export function when(at: string, nowMs: number): string {
  const name = day(at, nowMs);
  return /day$/.test(name) ? `${name.toLowerCase()}, ${clock(at)}` : name;
}

export function count(number: number, noun: string): string {
  return `${number} ${noun}${number === 1 ? "" : "s"}`;
}

export function asSentence(text: string): string {
  const begun = `${text.charAt(0).toUpperCase()}${text.slice(1)}`;
  return /[.!?]$/.test(begun) ? begun : `${begun}.`;
}

/** The command line's options for which the page has a control, and what the page says in their place. */
const CONTROLS: readonly (readonly [RegExp, string])[] = [
  [/add --accept-outage/gi, "tick “Accept outages”"],
  [/add --without ([^\s,;]+?)(?=[,;.]?(?:\s|$))/gi, "type $1 into “Leave out”"],
  [/`sojourn maintain --resume --without ([^\s`]+)`/g, "resume the run with $1 in “Leave out”"],
  [/(?<=^|excluded by )--without/g, "“Leave out”"],
  [/`sojourn status --acknowledge [^\s`]+`(?= ends)/g, "“Acknowledge”"],
  [/, `sojourn status --mute [^\s`]+`/g, ", press “Mute”"],
];

/** Rewords a text that the daemon has written for the command line. */
export function inPageWords(text: string): string {
  const worded = CONTROLS.reduce((done, [option, control]) => done.replace(option, control), text);
  return /^[A-Z]/.test(text) ? worded.charAt(0).toUpperCase() + worded.slice(1) : worded;
}
