/**
 * Counts blocks that were sent more than once, by the reason: the guest wrote the block again, or the earlier copy was
 * lost with a link or with the destination's daemon.
 */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../../protocol/messages.ts";
import type { BlockIndex, BlockRun } from "../../../../protocol/units.ts";

/**
 * Blocks that are queued to be sent. `rewritten`: those of them that the guest has written since they were last
 * queued.
 */
export type QueuedBlocks = {
  readonly vbd: VbdIndex;
  readonly runs: readonly BlockRun[];
  readonly rewritten: ReadonlySet<BlockIndex>;
};

export class RepeatedBlocks {
  readonly #sent: readonly BlockBitmap[];
  /**
   * Blocks that the guest has written since they were last queued to be sent. Writes count only once the state
   * machine knows of them.
   */
  readonly #rewritten: readonly BlockBitmap[];
  readonly #queued = new Set<QueuedBlocks>();
  #blocksSent = 0;
  #afterLoss = 0;

  constructor(blockCounts: readonly number[]) {
    this.#sent = blockCounts.map((count) => new BlockBitmap(count));
    this.#rewritten = blockCounts.map((count) => new BlockBitmap(count));
  }

  /** How often a block was sent again: the number of all blocks sent, minus the number of different ones. */
  get count(): number {
    return this.#blocksSent - this.#sent.reduce((sum, bitmap) => sum + bitmap.population, 0);
  }

  /**
   * How many blocks of `count` were sent again only because the earlier copy was lost, not because the guest had
   * written them.
   */
  get afterLoss(): number {
    return this.#afterLoss;
  }

  /**
   * Notes blocks that the guest has written. Call this only when the state machine learns of the writes: before that,
   * it may still queue a block because of an older write.
   */
  written(blocks: readonly BlockBitmap[]): void {
    for (const [vbd, bitmap] of blocks.entries()) this.#rewritten[vbd]!.union(bitmap);
  }

  queue(vbd: VbdIndex, runs: readonly BlockRun[]): QueuedBlocks {
    const rewritten = new Set(blocksIn(this.#rewritten[vbd]!, runs));
    for (const { start, count } of runs) this.#rewritten[vbd]!.deleteRange(start, count);
    const queued = { vbd, runs, rewritten };
    this.#queued.add(queued);
    return queued;
  }

  /** Notes that blocks were sent: all that were queued together, or only `runs` of them. */
  sent(queued: QueuedBlocks, runs = queued.runs): void {
    const { vbd, rewritten } = queued;
    this.#queued.delete(queued);
    for (const block of blocksIn(this.#sent[vbd]!, runs)) if (!rewritten.has(block)) this.#afterLoss += 1;
    for (const { start, count } of runs) {
      this.#blocksSent += count;
      this.#sent[vbd]!.addRange(start, count);
    }
  }

  /**
   * Call this when the link is lost. Blocks that were queued but not sent will be queued again, for the same reason
   * as before.
   */
  linkLost(): void {
    for (const { vbd, rewritten } of this.#queued) {
      for (const block of rewritten) this.#rewritten[vbd]!.add(block);
    }
    this.#queued.clear();
  }
}

function* blocksIn(bitmap: BlockBitmap, runs: readonly BlockRun[]): Generator<BlockIndex> {
  for (const { start, count } of runs) {
    const end = start + count;
    for (let block = bitmap.next(start, end); block !== undefined; block = bitmap.next(block + 1, end))
      yield block;
  }
}
