/**
 * Decides how the source finds the blocks of a disk that have to be sent, so that it sends as little as possible
 * (PROTOCOL.md §8.6). This depends on the copy that the destination has, and on what is known of later writes. There
 * are four sync methods; the first one sends least:
 *
 *    bitmaps      The destination has a replica (a complete older copy), and all later writes are recorded in
 *                 block bitmaps. Send the blocks in these bitmaps.
 *    hashes       The destination has a copy, but its age or the later writes are unknown. Compare digests, and send
 *                 the blocks that differ.
 *    allocated    The destination has no copy. Send what is allocated and not zero.
 *    everything   The destination has no copy, and the source cannot tell which blocks are allocated. Send all blocks.
 *
 * Each decision has a reason, which is a text for users; no code reads it.
 */

import type { BlockBitmap } from "./block-bitmap.ts";
import { HASH_REGION_BLOCKS } from "./limits.ts";
import type { CopyAtDestination, SyncChoice } from "./messages.ts";
import type { Generation } from "./units.ts";

export type LadderFacts = {
  readonly copy: CopyAtDestination;
  /** The VM's present generation, at the source. */
  readonly generation: Generation;
  /** Blocks written since the destination's replica was made; undefined if the log does not reach back that far. */
  readonly since: BlockBitmap | undefined;
  /** Why the dirty log of this generation cannot be trusted, as after a crash; undefined if it can. */
  readonly untrusted: string | undefined;
  /**
   * Set if the destination's copy equals a recovery point (a snapshot of the running VM, POINTS.md §22.4). Has the
   * point's name, and all blocks written since the point was taken.
   */
  readonly point?: { readonly name: string; readonly since: BlockBitmap } | undefined;
};

/**
 * Decides how to find the blocks of one disk that have to be sent. The command `sojourn plan` uses the same function.
 * Never returns `everything`, which is chosen later, if the source turns out not to know which blocks are allocated.
 */
export function chooseSyncMethod({ copy, generation, since, untrusted, point }: LadderFacts): SyncChoice {
  if (copy.kind === "none") return { rung: "allocated", reason: "no replica at the destination" };
  if (point !== undefined && !isSuspicious(point.since))
    return { rung: "bitmaps", reason: `replica of point ${point.name}, blocks written since` };
  if (copy.kind === "unknown") {
    return { rung: "hashes", reason: `the destination's replica may have changed: ${copy.reason}` };
  }
  const replica = `replica of generation ${copy.generation}`;
  if (copy.generation >= generation) {
    return { rung: "hashes", reason: `${replica}, but generation ${generation} is still being written` };
  }
  if (untrusted !== undefined) {
    return {
      rung: "hashes",
      reason: `${replica}, but generation ${generation} was not tracked: ${untrusted}`,
    };
  }
  if (since === undefined) {
    return { rung: "hashes", reason: `${replica}, but the log of changed blocks does not reach back to it` };
  }
  if (isSuspicious(since)) {
    return { rung: "hashes", reason: `${replica}, but every block counts as written since` };
  }
  const first = copy.generation + 1;
  const written = first === generation ? `generation ${first}` : `generations ${first} to ${generation}`;
  return { rung: "bitmaps", reason: `${replica}, blocks written in ${written}` };
}

/**
 * Whether `since` marks every block as written. The writes were then probably not tracked at all, and comparing the
 * copies by digests costs less than sending everything.
 */
export function isSuspicious(since: BlockBitmap): boolean {
  // Do not compare a disk that is smaller than one region of the comparison (4 MiB): sending it takes no longer.
  return since.blockCount >= HASH_REGION_BLOCKS && since.population === since.blockCount;
}

/** The choice to send every block of a disk. `reason` says why the source cannot tell which blocks are allocated. */
export function everythingBecause(reason: string): SyncChoice {
  return { rung: "everything", reason: `no replica at the destination, and ${reason}` };
}
