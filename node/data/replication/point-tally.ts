/** Counts what the attempts to send one point have cost, for the report of a migration that begins with it. */

import { BlockBitmap, populationOf } from "../../../protocol/block-bitmap.ts";
import type { SyncChoice, VbdIndex } from "../../../protocol/messages.ts";
import type { BulkConnection } from "../transfer/connection.ts";
import type { Blocks } from "../transfer/copy.ts";

export class PointTally {
  /** How the first attempt has found the blocks to send; undefined until the other host has accepted one. */
  method: SyncChoice | undefined;
  isComparing = false;
  /** True if the last attempt has ended while blocks were on their way. */
  hasLostBlocks = false;
  comparedBytes = 0;
  /** The stored blocks' data, before compression. */
  contentBytes = 0;
  #blocksSent = 0;
  readonly #distinct = new Map<VbdIndex, BlockBitmap>();
  readonly #connections: BulkConnection[] = [];

  get linkBytes(): number {
    return this.#connections.reduce((sum, connection) => sum + connection.bytesSent(), 0);
  }

  get blocksChanged(): number {
    return populationOf([...this.#distinct.values()]);
  }

  get blocksResent(): number {
    return this.#blocksSent - this.blocksChanged;
  }

  readonly compared = (bytes: number): void => {
    this.comparedBytes += bytes;
  };

  connected(connection: BulkConnection): void {
    this.hasLostBlocks = false;
    this.#connections.push(connection);
  }

  /** Call this when the other host has stored a piece. `blockCount`: the size of its disk. */
  stored(
    { vbd, blockCount }: { vbd: VbdIndex; blockCount: number },
    { runs, zeroes }: Omit<Blocks, "data">,
    contentBytes: number,
  ): void {
    const distinct = this.#distinct.get(vbd) ?? new BlockBitmap(blockCount);
    if (blockCount > distinct.blockCount) distinct.grow(blockCount, { isSet: false });
    this.#distinct.set(vbd, distinct);
    this.contentBytes += contentBytes;
    for (const { start, count } of [...runs, ...zeroes]) {
      distinct.addRange(start, count);
      this.#blocksSent += count;
    }
  }
}
