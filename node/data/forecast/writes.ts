/**
 * Describes how much a guest writes to its disks or its memory in a given time t. Each block or page counts once. A
 * guest writes to the same places again, so the amount grows more and more slowly:
 *
 *     written(t) = rate · τ · (1 − e^(−t/τ))
 */

import type { Transfer } from "../../../storage/metadata/forecast-repository.ts";

/**
 * How fast a guest writes. `settlingMs`: the τ of the formula above. Infinite for a guest that always writes to new
 * places.
 */
export type Writes = { bytesPerMs: number; settlingMs: number };

export const NO_WRITES: Writes = { bytesPerMs: 0, settlingMs: Number.POSITIVE_INFINITY };

/**
 * The values of τ that `writesOf` tries. With the first one, infinity, the amount of written data grows along a
 * straight line.
 */
const SETTLING_MS = [Number.POSITIVE_INFINITY, 1e6, 3e5, 1e5, 3e4, 1e4, 3e3, 1e3, 300, 100];
/** A later value of τ is chosen only if its error is below this share of the best error so far. */
const BETTER = 0.9;

export function writtenIn({ bytesPerMs, settlingMs }: Writes, ms: number): number {
  return bytesPerMs * effectiveMs(settlingMs, ms);
}

/** Returns the share of the blocks in use that the guest rewrites in `ms`, from 0 to 1. */
export function rewrittenShare({ settlingMs }: Writes, ms: number): number {
  return -Math.expm1(-ms / settlingMs);
}

/** Returns the curve that describes the guest's writes in these passes best; undefined if there are no passes. */
export function writesOf(passes: readonly Transfer[]): Writes | undefined {
  const timed = passes.filter(({ ms }) => ms >= 1);
  if (timed.length === 0) return undefined;
  let best = { writes: NO_WRITES, error: Number.POSITIVE_INFINITY };
  for (const settlingMs of SETTLING_MS) {
    const lengths = timed.map(({ ms }) => effectiveMs(settlingMs, ms));
    const bytesPerMs = sum(timed.map(({ bytes }) => bytes)) / sum(lengths);
    // In a long pass the amount varies more, in proportion to the pass's length. So its error counts less.
    const error = sum(
      timed.map(({ bytes }, index) => (bytes - bytesPerMs * lengths[index]!) ** 2 / lengths[index]!),
    );
    if (error < best.error * BETTER) best = { writes: { bytesPerMs, settlingMs }, error };
  }
  return best.writes;
}

/**
 * A guest writes to the same places again, so the amount of written data grows more and more slowly. Returns the time
 * in which the guest would have written the same amount if it had always written to new places.
 */
function effectiveMs(settlingMs: number, ms: number): number {
  return settlingMs === Number.POSITIVE_INFINITY ? ms : settlingMs * -Math.expm1(-ms / settlingMs);
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0);
}
