/**
 * Stores the blocks that arrive from the source. Also calculates digests (hashes) of this host's copies of the disks,
 * which the source compares with its own. A source cannot make this host keep more than the limits below allow: the
 * next message is read only when there is room.
 */

import { countOf } from "../../../../protocol/block-sender.ts";
import type { DestinationEffect, DestinationEvent } from "../../../../protocol/destination.ts";
import { VBDS_MAX } from "../../../../protocol/limits.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../../../protocol/units.ts";
import { disown, recycle } from "../../../../storage/blocks/bulk-buffers.ts";
import { digestsOf } from "../../../../storage/blocks/range-digests.ts";
import type { Copies } from "../../attachment/attachment.ts";
import { FlushBehind } from "../../transfer/flush-behind.ts";
import type { DestinationRun } from "./destination-deps.ts";

/**
 * At most this many bytes of blocks may have arrived and not be stored yet. Beyond that, no more messages are read
 * from the socket.
 */
const UNSTORED_BYTES_MAX = 32 << 20;
/**
 * The source may ask for digests (hashes) of this host's blocks. At most this many of its requests are served at once.
 * An honest source has four open for each disk.
 */
const DIGESTS_OPEN_MAX = 4 * VBDS_MAX;

export class BlockReception {
  /** This host's copies of the VM's disks; undefined while they are closed. */
  copies: Copies | undefined;
  readonly #run: DestinationRun;
  readonly #storing = new Set<Promise<unknown>>();
  /** The part of `#storing` that has reached the copies. */
  readonly #writing = new Set<Promise<void>>();
  #unstoredBytes = 0;
  #digestsOpen = 0;
  readonly #flushBehind: FlushBehind;
  #roomMade: (() => void) | undefined;

  constructor(run: DestinationRun) {
    this.#run = run;
    this.#flushBehind = new FlushBehind({
      flush: async () => this.copies?.flush(),
      failed: (error) => run.failBeforeHandover(error),
    });
  }

  /** Returns the copies. Throws if they are closed. */
  open(): Copies {
    if (this.copies === undefined)
      throw new Error("blocks arrived before the destination's disk files were open");
    return this.copies;
  }

  /** Call this when a message with blocks arrives. Counts the blocks as not stored yet; `store` writes them later. */
  expect(message: Extract<SourceMessage, { type: "blocks" }>): void {
    this.#unstoredBytes += costOf(message);
  }

  /** Waits until this host has room for the next message. Stops waiting when `isWanted` returns false. */
  async room(isWanted: () => boolean): Promise<void> {
    const isFull = (): boolean =>
      this.#unstoredBytes > UNSTORED_BYTES_MAX || this.#digestsOpen > DIGESTS_OPEN_MAX;
    while (isFull() && isWanted()) {
      await new Promise<void>((resolve) => {
        this.#roomMade = resolve;
      });
    }
  }

  /** Lets `room` ask `isWanted` again. */
  lookAgain(): void {
    this.#roomMade?.();
  }

  digest({ vbd, level, start, count }: Extract<DestinationEffect, { type: "digest" }>): void {
    this.#digestsOpen += 1;
    this.#run.machine.later(async () => {
      try {
        const digests = await digestsOf(
          this.open().store(vbd),
          { level, start, count },
          { isReceiver: true },
        );
        return { type: "digests", vbd, level, start, digests };
      } finally {
        this.#digestsOpen -= 1;
        this.#roomMade?.();
      }
    });
  }

  /**
   * Writes the message's blocks, and then sends the event `blocks-stored` to the state machine. `isLast`: the VM may be
   * frozen at any time now, and would have to wait until all blocks are flushed to disk. So the blocks are flushed more
   * often.
   */
  store(
    { message }: Extract<DestinationEffect, { type: "store-blocks" }>,
    { isLast }: { isLast: boolean },
  ): void {
    const { ticket, vbd, runs, zeroes, data, purpose } = message;
    const cost = costOf(message);
    const work = async (): Promise<DestinationEvent> => {
      const { faults } = this.#run.deps;
      await faults.point(purpose === "precopy" ? "destination-receiving" : "destination-postcopy");
      // In post-copy, the check that a block is missing and its write are one step (architecture.md rule 3).
      if (purpose !== "precopy") disown(data);
      const writing = this.open().arrive(vbd, { runs, zeroes, data });
      this.#writing.add(writing);
      await writing.finally(() => this.#writing.delete(writing));
      recycle(data);
      return { type: "blocks-stored", ticket };
    };
    this.#flushBehind.arrived(data.length, { isLast });
    const storing = work().finally(() => {
      this.#storing.delete(storing);
      this.#unstoredBytes -= cost;
      this.#roomMade?.();
    });
    this.#storing.add(storing);
    this.#run.machine.later(() => storing);
  }

  /** Resolves when all blocks that have arrived so far are written. Rejects if a write failed. */
  async stored(): Promise<void> {
    await Promise.all(this.#storing);
  }

  /** Resolves when the flush that is in progress has ended, if there is one. */
  get flushed(): Promise<void> {
    return this.#flushBehind.underWay;
  }

  /** Waits for running writes, then hands the copies to the caller. Blocks that arrive later fail. */
  async takeCopies(): Promise<Copies | undefined> {
    const { copies } = this;
    this.copies = undefined;
    await Promise.allSettled(this.#writing);
    return copies;
  }

  /** Closes the copies once all blocks that have arrived are on disk. */
  async release(): Promise<void> {
    const { copies } = this;
    this.copies = undefined;
    copies?.stopWaiting();
    await Promise.allSettled(this.#storing);
    await copies?.flush();
    await copies?.close();
  }
}

/**
 * The bytes that a message of blocks will write to disk. Zero blocks count too: they carry no data, but are written.
 */
function costOf({ data, zeroes }: Extract<SourceMessage, { type: "blocks" }>): number {
  return data.length + countOf(zeroes) * BLOCK_SIZE_BYTES;
}

const PULL_BLOCKS_MAX = 1024;

/**
 * Splits `runs` into lists that are short enough for one `pull` message each. A `pull` asks the source for blocks that
 * a guest waits for, and a trim of a whole disk may need more blocks than fit into one.
 */
export function pullsOf(runs: readonly BlockRun[]): BlockRun[][] {
  const pulls: BlockRun[][] = [];
  for (const run of runs) {
    for (let start = run.start; start < run.start + run.count; start += PULL_BLOCKS_MAX) {
      const count = Math.min(PULL_BLOCKS_MAX, run.start + run.count - start);
      const last = pulls.at(-1);
      if (last !== undefined && countOf(last) + count <= PULL_BLOCKS_MAX) last.push({ start, count });
      else pulls.push([{ start, count }]);
    }
  }
  return pulls;
}
