/**
 * Chooses how much to compress the data of a migration: more on a slower link, and only as far as this host has spare
 * processor cores.
 */

/**
 * Levels of zstd, the strongest first. `bytesPerSecond`: how much of an operating system's image one core compresses.
 */
const LEVELS = [
  { level: 8, bytesPerSecond: 60e6 },
  { level: 5, bytesPerSecond: 110e6 },
  { level: 3, bytesPerSecond: 250e6 },
  { level: 1, bytesPerSecond: 390e6 },
] as const;

const FASTEST = LEVELS.at(-1)!;

/**
 * If a link carries more than this share of what a core compresses at the fastest level, compression saves no time.
 */
const LINK_SHARE_MAX = 0.75;
/**
 * Compressed data is assumed to be this many times shorter. So this many times the link's rate has to be compressed.
 */
const GAIN = 3;
/**
 * A stronger level than the fastest one is only used if it takes at most this much of a core. It saves only a few
 * percent more, which is not worth a whole core.
 */
const CORES_MAX = 0.5;
/** Compression may use this share of the spare cores. The rest is for guests that need more processor time later. */
const SPARE_SHARE_MAX = 0.7;
/**
 * Compression may always use this much of a core, even on a busy host. On a slow link this is enough, and without
 * compression the migration would take longer, and disturb the host for longer.
 */
const CORES_FREE = 0.2;

/**
 * On a busy host, a frame waits for its thread, which takes as long for a fast level as for a strong one. So a long
 * wait says little about the level, and `slowness` never gets larger than this.
 */
const SLOWNESS_MAX = 8;

/** Compress only if the spare cores suffice for this share of the frames. Fewer would save too little time. */
const FRAMES_SHARE_MIN = 0.3;

export type Circumstances = {
  linkBytesPerSecond: number;
  spareCores: number;
  /** How many times longer compression takes now than it would on a free core. */
  slowness: number;
};

/** `level` is zstd's. `share`: which part of the frames to compress. The others are sent as they are. */
export type Compression = { level: number; share: number };

/** Returns how to compress the frames; undefined if all should be sent as they are. */
export function compressionFor({
  linkBytesPerSecond,
  spareCores,
  slowness,
}: Circumstances): Compression | undefined {
  const fastLink = FASTEST.bytesPerSecond * LINK_SHARE_MAX;
  if (linkBytesPerSecond > fastLink) return undefined;
  const fit = LEVELS.find((candidate) => {
    const cores = Math.min(1, (GAIN * linkBytesPerSecond) / candidate.bytesPerSecond);
    const isSpare = cores <= Math.max(CORES_FREE, spareCores * SPARE_SHARE_MAX);
    if (candidate === FASTEST) return isSpare && linkBytesPerSecond * slowness <= fastLink;
    return isSpare && cores * slowness <= CORES_MAX;
  });
  if (fit !== undefined) return { level: fit.level, share: 1 };
  const share = shareFor({ linkBytesPerSecond, spareCores, slowness });
  return share < FRAMES_SHARE_MIN ? undefined : { level: FASTEST.level, share };
}

/**
 * Returns which share of the frames can be compressed while the link is busy with the others. So the link never waits
 * for compression, and compression uses no more than the spare cores.
 */
function shareFor({ linkBytesPerSecond, spareCores, slowness }: Circumstances): number {
  const packing = slowness / FASTEST.bytesPerSecond;
  const sending = 1 / linkBytesPerSecond;
  const share = Math.min(1, sending / (packing + sending * (1 - 1 / GAIN)));
  const cores = (share * packing) / (sending * (1 - share + share / GAIN));
  return share * Math.min(1, (spareCores * SPARE_SHARE_MAX) / cores);
}

/** Returns the new slowness after a frame took `tookMs`, and would have needed `neededMs` on a free core. */
export function slownessAfter(slowness: number, took: { tookMs: number; neededMs: number }): number {
  const now = Math.min(SLOWNESS_MAX, Math.max(1, took.tookMs / took.neededMs));
  return slowness + (now - slowness) / 4;
}

/** Returns the new slowness after a frame that was not compressed, and so did not show how slow compression is now. */
export function fadedSlowness(slowness: number): number {
  return slowness + (1 - slowness) / 32;
}

/** Returns how many milliseconds a free core needs to compress this many bytes. */
export function millisecondsOf(bytes: number, level: number): number {
  const { bytesPerSecond } = LEVELS.find((candidate) => candidate.level === level) ?? FASTEST;
  return (bytes * 1000) / bytesPerSecond;
}
