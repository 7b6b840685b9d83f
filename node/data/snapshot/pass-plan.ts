/** Decides which blocks are copied before a snapshot, and when the snapshot is taken (POINTS.md §22.12). */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { bytesOf } from "../transfer/block-sets.ts";

/** After this many passes the snapshot is taken, however much is left. */
const PASSES_MAX = 30;
/** If a pass leaves more than this share, further passes would delay the point by more than they save. */
const LEFT_SHARE_MAX = 0.75;
/** Hot blocks are held back while they are at most this many times `restBytes`. */
const HOT_FACTOR_MAX = 3;
const REST_BYTES = { min: 4 << 20, first: 32 << 20, max: 256 << 20 };
/** The time of a shorter copy is mostly overhead. */
const MEASURED_BYTES_MIN = 1 << 20;

/** Learns how much of a VM's disks this host copies to a spool file in a second. */
export class SpoolPace {
  restBytes = REST_BYTES.first;

  note(bytes: number, ms: number): void {
    if (bytes < MEASURED_BYTES_MIN) return;
    this.restBytes = Math.min(REST_BYTES.max, Math.max(REST_BYTES.min, (bytes * 1000) / Math.max(1, ms)));
  }
}

export type PassLimits = {
  /** The most that a snapshot should have to preserve. */
  bytesMax: number;
  /** How much may be left for a short time in NBD mode. Undefined if the guest is in NBD mode anyway. */
  restBytes: number | undefined;
  /** Make one pass in any case. */
  isLate: boolean;
};

export class PassPlan {
  readonly #limits: PassLimits;
  /** Per disk: the blocks that the guest has written lately, and those of them that it has written again. */
  readonly #recent: BlockBitmap[];
  readonly #hot: BlockBitmap[] = [];
  #passes = 0;
  #bytesBefore = Number.POSITIVE_INFINITY;

  /** `recent`: the blocks that were left for the last snapshot. */
  constructor(limits: PassLimits, recent: readonly BlockBitmap[] = []) {
    this.#limits = limits;
    this.#recent = [...recent];
  }

  /**
   * Returns the blocks of the next pass; undefined if it is time for the snapshot. `written`: the guest's writes since
   * the last call.
   */
  next(lacking: readonly BlockBitmap[], written: readonly BlockBitmap[]): BlockBitmap[] | undefined {
    const { bytesMax, restBytes = bytesMax, isLate } = this.#limits;
    const bytes = bytesOf(lacking);
    // Further passes do not help if the guest writes as fast as the target takes blocks.
    if (bytes >= this.#bytesBefore || this.#passes === PASSES_MAX) return undefined;
    const cold = this.#withoutHot(lacking, written);
    const isNeeded = bytes > bytesMax || (isLate && this.#passes === 0);
    if (!isNeeded && (bytesOf(cold) <= restBytes || bytes > this.#bytesBefore * LEFT_SHARE_MAX))
      return undefined;
    this.#bytesBefore = bytes;
    this.#passes += 1;
    return cold;
  }

  /** A block that the guest keeps writing would be sent in each pass, and again from the snapshot. */
  #withoutHot(lacking: readonly BlockBitmap[], written: readonly BlockBitmap[]): BlockBitmap[] {
    const { bytesMax, restBytes } = this.#limits;
    const cold = lacking.map((blocks) => blocks.clone());
    if (restBytes === undefined) return cold;
    for (const [vbd, { blockCount }] of lacking.entries()) {
      const again = unionOf(blockCount, [written[vbd]]);
      again.intersect(unionOf(blockCount, [this.#recent[vbd]]));
      this.#hot[vbd] = unionOf(blockCount, [this.#hot[vbd], again]);
      this.#hot[vbd].intersect(lacking[vbd]!);
      this.#recent[vbd] = unionOf(blockCount, [this.#recent[vbd], written[vbd]]);
    }
    if (bytesOf(this.#hot) <= Math.min(restBytes * HOT_FACTOR_MAX, bytesMax / 2))
      for (const [vbd, blocks] of cold.entries()) blocks.subtract(this.#hot[vbd]!);
    return cold;
  }
}

/** The sets may be from before the disk has grown. */
function unionOf(blockCount: number, sets: readonly (BlockBitmap | undefined)[]): BlockBitmap {
  const all = new BlockBitmap(blockCount);
  for (const set of sets) if (set !== undefined) all.union(set);
  return all;
}
