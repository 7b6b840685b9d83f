/** Chooses whether to compress bulk data, and how strongly. Compression saves time only while the link is the limit. */

import { coreSlowness } from "../../../system/core-speed.ts";
import type { Connection } from "../../../transport/network.ts";
import type { RateLimiter } from "../rate-limiter.ts";
import { isSlow } from "../slow-link.ts";
import { areThreadsBusy, PACKING_THREADS } from "./zstd.ts";

/** Levels of zstd, the strongest first. `bytesPerSecond`: how much of an operating system's image one core compresses. */
const LEVELS = [
  { level: 8, bytesPerSecond: 60e6 },
  { level: 5, bytesPerSecond: 110e6 },
  { level: 3, bytesPerSecond: 250e6 },
  { level: 1, bytesPerSecond: 390e6 },
] as const;
const FASTEST = LEVELS.at(-1)!;
export const FASTEST_LEVEL = FASTEST.level;

/** If a link carries more than this share of what all threads compress, compression saves no time. */
const LINK_SHARE_MAX = 0.6;
/** Compressed data is assumed to be this many times shorter. So this many times the link's rate has to be compressed. */
const GAIN = 3;
/**
 * A stronger level saves only a few percent more. It may take `spareShare` of the spare cores, but always `min` of a core,
 * and never more than `max`.
 */
const CORES = { min: 0.2, spareShare: 0.7, max: 0.5 } as const;

export type Link = Pick<Connection, "pace" | "linkLimit" | "isIdle" | "hasPipeline">;
type Limiter = Pick<RateLimiter, "bytesPerSecond">;

/** Returns the bytes per second of a thin link, on which the size of the data matters most; undefined for another link. */
export function thinRateOf(link: Link, limiter: Limiter, slowness = coreSlowness()): number | undefined {
  const bytesPerSecond = Math.min(link.pace()?.bytesPerSecond ?? Infinity, limiter.bytesPerSecond);
  return isSlow({ bytesPerSecond }, limiter, slowness) ? bytesPerSecond : undefined;
}

/** Returns how many frames a sender should read and compress ahead of the one that it sends. */
export function framesAhead(link: Link, limiter: Limiter): number {
  // Frames that are made before the link is measured stay uncompressed, and a thin link would need long for them.
  const { bytesPerSecond: measured = 0, isNear = false } = link.pace() ?? {};
  // Within a site, the kernel may have measured only a burst. Beyond it, the link's limit may be that of TCP's slow start.
  const bytesPerSecond = (isNear && link.linkLimit?.()) || measured;
  return isSlow({ bytesPerSecond }, limiter) ? 1 : PACKING_THREADS + 2;
}

/**
 * Returns zstd's level; undefined to send the data as it is. `slowness`: how many times slower this host's processor is
 * than the one on which the levels were measured.
 */
export function levelFor(
  link: Link,
  limiter: Limiter,
  { spareCores = 1, slowness = coreSlowness() } = {},
): number | undefined {
  const thinRate = thinRateOf(link, limiter, slowness);
  if (thinRate === undefined) {
    if (isWaitingForThreads(link, limiter)) return undefined;
    const limit = Math.min(link.linkLimit?.() ?? Infinity, limiter.bytesPerSecond) * slowness;
    return limit <= PACKING_THREADS * FASTEST.bytesPerSecond * LINK_SHARE_MAX ? FASTEST.level : undefined;
  }
  const cores = Math.min(CORES.max, Math.max(CORES.min, spareCores * CORES.spareShare));
  const fit = LEVELS.find(({ bytesPerSecond }) => GAIN * thinRate * slowness <= cores * bytesPerSecond);
  return (fit ?? FASTEST).level;
}

/** True if the link has nothing to carry, and no thread is free. An operator's limit leaves it idle on purpose. */
function isWaitingForThreads(link: Link, limiter: Limiter): boolean {
  if (!areThreadsBusy() || link.isIdle?.() !== true) return false;
  return (link.pace()?.bytesPerSecond ?? Infinity) < limiter.bytesPerSecond;
}

/** Returns how many milliseconds a free core needs to compress this many bytes. */
export function millisecondsOf(bytes: number, level: number): number {
  const { bytesPerSecond } = LEVELS.find((candidate) => candidate.level === level) ?? FASTEST;
  return (bytes * 1000) / bytesPerSecond;
}
