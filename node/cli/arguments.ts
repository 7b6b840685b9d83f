/** Functions that read the values of options. Their error messages are written for the user of the option. */

import { InvalidArgumentError } from "commander";
import type { BandwidthRule } from "../contract/api.ts";
import { parseDuration } from "../system/durations.ts";
import { explainSize, parseSize, unitWarning, withoutPerSecond } from "../system/sizes.ts";

export function integer({
  min,
  max = Number.MAX_SAFE_INTEGER,
}: {
  min: number;
  max?: number;
}): (text: string) => number {
  return (text) => {
    const value = Number(text);
    if (/^\d+$/.test(text.trim()) && value >= min && value <= max) return value;
    throw new InvalidArgumentError(`It must be a whole number from ${min} to ${max}.`);
  };
}

/** A size such as "64MiB", in bytes; at least one byte. */
export function size(text: string): number {
  const bytes = parseSize(text);
  if (bytes === undefined) {
    const reason = explainSize(text);
    throw new InvalidArgumentError(reason ? `${reason}.` : "It must be a size, such as 64MiB or 4GiB.");
  }
  if (bytes < 1) throw new InvalidArgumentError("It must be at least one byte.");
  return bytes;
}

/**
 * Like `size`, but refuses a number without a unit if it is too small to mean bytes. `unit` is the unit that the
 * error message then suggests.
 */
export function sizeWithUnit(unit: string, { leastBytes = 65_536 } = {}): (text: string) => number {
  return (text) => {
    const warning = unitWarning(text, { leastBytes, unit });
    if (warning !== undefined) throw new InvalidArgumentError(warning);
    return size(text);
  };
}

const MIB = 2 ** 20;
/**
 * The memory of the built-in test guest must be a multiple of this many bytes. The memory of other guests is a
 * multiple of 1 MiB.
 */
const MEMORY_PIECE_BYTES = 65_536;

/**
 * Reads the size of a guest's memory. Refuses `1GB`, because that is 10^9 bytes and not a multiple of
 * MEMORY_PIECE_BYTES.
 */
export function memorySize(text: string): number {
  const bytes = sizeWithUnit("MiB", { leastBytes: MIB })(text);
  if (bytes < MIB || bytes % MEMORY_PIECE_BYTES === 0) return bytes;
  const binary = text.trim().replace(/([kmgt])b$/i, (_, letter: string) => `${letter.toUpperCase()}iB`);
  const isWhole = binary !== text.trim() && (parseSize(binary) ?? 1) % MIB === 0;
  const instead = isWhole ? binary : `${Math.ceil(bytes / MIB)}MiB`;
  throw new InvalidArgumentError(
    `Memory comes in whole MiB, and ${text} is ${bytes} bytes: write ${instead}.`,
  );
}

/**
 * Reads speed limits in bytes per second, such as `12MB` or `12MB/s`. `12MB@8-18` applies from 8 to 18 o'clock.
 * Several limits are separated by commas. `unlimited` means no limit.
 */
export function bandwidth(text: string): BandwidthRule[] {
  if (text.trim().toLowerCase() === "unlimited") return [];
  const [, decimal] = DECIMAL_COMMA.exec(text) ?? [];
  if (decimal !== undefined) throw new InvalidArgumentError(`${explainSize(decimal)}.`);
  return text.split(",").map((part) => {
    const [rate = "", hours, ...others] = part.split("@");
    const bytesPerSecond = sizeWithUnit("MiB", { leastBytes: 1024 })(withoutPerSecond(rate).trim());
    if (hours === undefined) return { bytesPerSecond };
    const [from = -1, to = -1] = (HOURS.exec(hours) ?? []).slice(1).map(Number);
    if (from === 0 && to === 24 && others.length === 0) return { bytesPerSecond };
    const isValid = others.length === 0 && from >= 0 && from < 24 && to >= 0 && to <= 24 && from !== to % 24;
    if (!isValid) throw new InvalidArgumentError("Hours are written as in 5MiB@8-18: from 0 to 24.");
    return { bytesPerSecond, hours: { from, to: to % 24 } };
  });
}

/** Matches a decimal comma, as in "1,5MiB". In a list of limits, a unit would come before the comma. */
const DECIMAL_COMMA = /(?:^|,)\s*(\d+,\d+\s*[a-z]+)/i;
/** "8-18", "8:00 – 18:00". */
const HOURS = /^\s*(\d{1,2})(?::00)?\s*[-–]\s*(\d{1,2})(?::00)?\s*$/;

/** A duration such as "90s", "30m", "24h" or "7d", in milliseconds. */
export function duration(text: string): number {
  const durationMs = parseDuration(text);
  if (durationMs !== undefined) return durationMs;
  throw new InvalidArgumentError("It must be a duration, such as 90s, 30m, 24h or 7d.");
}

/** For an option that may be given several times: adds its value to the previous ones. */
export function collect<T>(parse: (text: string) => T): (text: string, previous: T[] | undefined) => T[] {
  return (text, previous = []) => [...previous, parse(text)];
}
