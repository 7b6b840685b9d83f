/**
 * Measures how long the link takes for one block, while only the disk is copied. The result decides whether the rest of
 * the disk may wait until after the handover, so it errs on the slow side. It counts only blocks whose contents were
 * sent: the remaining blocks may all have contents, even if most earlier ones were zero.
 */

type Moment = { readonly atMs: number; readonly carriedBlocks: number };

export type Pace = {
  readonly first: Moment;
  readonly last: Moment;
  /** How long the link takes for one block. Infinite until it has been measured. */
  readonly msPerBlock: number;
};

/**
 * Updates the pace with a new measurement. Uses the slower of two speeds: the average since the first measurement, and
 * the speed since the previous one.
 */
export function paceAt(before: Pace | undefined, now: Moment): Pace {
  if (before === undefined) return { first: now, last: now, msPerBlock: Number.POSITIVE_INFINITY };
  const msPerBlock = Math.max(msPerBlockBetween(before.first, now), msPerBlockBetween(before.last, now));
  return { first: before.first, last: now, msPerBlock };
}

function msPerBlockBetween(from: Moment, to: Moment): number {
  const blocks = to.carriedBlocks - from.carriedBlocks;
  return blocks > 0 ? Math.max(1, to.atMs - from.atMs) / blocks : Number.POSITIVE_INFINITY;
}
