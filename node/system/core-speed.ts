/**
 * Measures how fast this host's processor is. Compression and hashing speed up a migration only if the link is slower
 * than the processor, so the limits for a slow link depend on this.
 */

import zlib from "node:zlib";

const SAMPLE_BYTES = 64 << 10;
/** How long the reference processor takes to compress the sample. The limits for slow links were measured on it. */
const REFERENCE_MS = 0.3;
const TRIES = 5;
/**
 * A processor counts as slow only if it takes this many times as long. Other work on the host causes smaller
 * differences.
 */
const SLOWNESS_MIN = 3;

/** A slow result may come from a busy moment, so it is checked again after a pause that grows each time. */
const RECHECK = { firstMs: 100, factor: 4 };

/** Returns how many times slower this host's processor is than the reference; 1 if it is about as fast. */
export const coreSlowness: () => number = leastSlowness(fastestMs, () => performance.now());

/** Returns a function that gives the least slowness so far. It measures when it is called and a check is due. */
export function leastSlowness(measureMs: () => number, nowMs: () => number): () => number {
  let least = Number.POSITIVE_INFINITY;
  let dueMs = 0;
  let pauseMs = RECHECK.firstMs;
  return () => {
    if (least === 1 || nowMs() < dueMs) return least;
    least = Math.min(least, slownessOf(measureMs()));
    dueMs = nowMs() + pauseMs;
    pauseMs *= RECHECK.factor;
    return least;
  };
}

export function slownessOf(tookMs: number): number {
  const slowness = tookMs / REFERENCE_MS;
  return slowness < SLOWNESS_MIN ? 1 : slowness;
}

/** Compresses a sample several times and returns the shortest time, which other work has disturbed least. */
function fastestMs(): number {
  if (typeof zlib.zstdCompressSync !== "function") return 0;
  const sample = Buffer.alloc(SAMPLE_BYTES);
  // Like a disk's data, the sample is half repeating text and half noise.
  for (let at = 0, noise = 1; at < sample.length; at++) {
    noise = (noise * 1103515245 + 12345) % 2 ** 31;
    sample[at] = at & 64 ? noise >> 16 : (at >> 3) & 127;
  }
  const params = { [zlib.constants.ZSTD_c_compressionLevel]: 1 };
  const times = Array.from({ length: TRIES }, () => {
    const startMs = performance.now();
    zlib.zstdCompressSync(sample, { params });
    return performance.now() - startMs;
  });
  return Math.min(...times);
}
