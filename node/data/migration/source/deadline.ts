/**
 * Keeps a migration within the time that the operator has given it. If there is more time than the migration needs, it
 * sends the disk more slowly and leaves the network to others. If there is less, the guest's writes may be slowed, so
 * that less has to be sent again. A migration that is late goes on.
 */

/** Plan to be done after this share of the time, because the guest may write more, or the link may become slower. */
const PLANNED_SHARE = 0.8;
/** The disk is never sent more slowly than this. */
const BYTES_PER_SECOND_MIN = 64 << 10;
/** How much of its write rate the guest may lose if the time is short. */
const WRITE_SLOWDOWN = 0.8;

export type Remaining = {
  /** How long the migration has run. */
  elapsedMs: number;
  diskBytes: number;
  /** The memory follows the disk, at full speed. */
  memoryBytes: number;
  /** The speed of the link; undefined if it was not measured. */
  linkBytesPerSecond: number | undefined;
};

export type DeadlinePlan = {
  /** The limit for sending the disk; infinite if there is no time to lose. */
  bytesPerSecond: number;
  /** How much of its write rate the guest may lose. */
  writeSlowdown: number;
};

export function planFor(
  withinMs: number,
  { elapsedMs, diskBytes, memoryBytes, linkBytesPerSecond = Number.POSITIVE_INFINITY }: Remaining,
): DeadlinePlan {
  const memoryMs = (memoryBytes * 1000) / linkBytesPerSecond;
  const diskMs = (withinMs - elapsedMs) * PLANNED_SHARE - memoryMs;
  const neededBytesPerSecond = diskMs > 0 ? (diskBytes * 1000) / diskMs : Number.POSITIVE_INFINITY;
  if (neededBytesPerSecond >= linkBytesPerSecond || diskMs <= 0)
    return { bytesPerSecond: Number.POSITIVE_INFINITY, writeSlowdown: WRITE_SLOWDOWN };
  return { bytesPerSecond: Math.max(BYTES_PER_SECOND_MIN, neededBytesPerSecond), writeSlowdown: 0 };
}
