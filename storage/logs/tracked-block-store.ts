/**
 * A store that records twice which blocks a guest writes: durably in the log of the current generation (the time since
 * this host got the VM), and in memory for a migration, which copies the disk in rounds.
 *
 *    write ──▶ log.cover ──▶ store.write ──▶ mark in the round ──▶ answered
 *              durable intent   lands           (also if it failed)
 *
 * Every write is marked durably before it is issued, and in memory after it.
 *
 * The durable mark is for a crash in between. The block then counts as written even if its data never reached the
 * disk, which costs one extra block in a migration. Without the mark it would count as unchanged, and an incremental
 * migration would lose the write.
 *
 * The mark in memory is for the migration's copier, which clears a block's bit before it reads the block. If the bit
 * were set before the write, the copier could clear it and read the old data while the write is in flight, and the
 * destination would never get the new data. The bit is set before the write is answered, so that a fence, which waits
 * for all answers, has seen all marks.
 */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";
import { type BlockStore, blocksTouched, type Completion, checkRange } from "../blocks/block-store.ts";
import { StorageError } from "../errors.ts";
import type { DirtyLog } from "./dirty-log.ts";

type IntentLog = Pick<DirtyLog, "blockCount" | "written" | "cover" | "grow" | "flush" | "close">;

export class TrackedBlockStore implements BlockStore {
  #sizeBytes: number;
  readonly #store: BlockStore;
  readonly #log: IntentLog;
  readonly #landedAt: ((start: number, count: number) => void) | undefined;
  /** Blocks written since the current round began (see `takeRound`); undefined while no migration copies the disk. */
  #round: BlockBitmap | undefined;
  #fenced = false;
  /** While `hold` is in force, new writes wait for this promise. */
  #held: PromiseWithResolvers<void> | undefined;
  /** New writes wait for this promise while `writeIfUnwritten` runs. */
  #mending: Promise<void> | undefined;
  #closing: Promise<void> | undefined;
  /** Number of accepted writes that are still in flight. */
  #inFlight = 0;
  /**
   * `#landed` counts the writes that have ended. `#durable` is the number of them that are on disk: the value that
   * `#landed` had at the last flush. It is -1 at first, because data written before this store was opened may not be
   * on disk either.
   */
  #landed = 0;
  #durable = -1;
  #drained: (() => void)[] = [];

  /**
   * Uses the given store and log from now on, and closes them when it is closed itself. The log is closed as clean
   * after the last write. `landed` is called for each write when it has ended, before it is answered.
   */
  constructor(parts: {
    store: BlockStore;
    log: IntentLog;
    landed?: (start: number, count: number) => void;
  }) {
    assert(parts.log.blockCount === blockCountOf(parts.store.sizeBytes), "a log of another size");
    this.#store = parts.store;
    this.#log = parts.log;
    this.#landedAt = parts.landed;
    this.#sizeBytes = parts.store.sizeBytes;
  }

  get sizeBytes(): number {
    return this.#sizeBytes;
  }

  /**
   * Extends the store after its file or device grew. The new blocks are durably recorded as written before they can
   * be used, and so is an old last block that was short.
   */
  async grow(sizeBytes: number): Promise<void> {
    this.#checkOpen("grow");
    const before = this.#sizeBytes;
    const firstNew = Math.floor(before / BLOCK_SIZE_BYTES);
    if (before % BLOCK_SIZE_BYTES !== 0) await this.#log.cover(firstNew, 1);
    await this.#log.grow(blockCountOf(sizeBytes));
    await this.#store.grow?.(sizeBytes);
    this.#sizeBytes = sizeBytes;
    this.#round?.grow(this.#log.blockCount, { isSet: true });
    if (sizeBytes > before) this.#round?.add(firstNew);
  }

  /** Every block written since this host got the VM, including writes in flight. Callers must not change this set. */
  get written(): BlockBitmap {
    return this.#log.written;
  }

  /**
   * Begins to collect which blocks are written, for a migration that copies the disk in rounds. A write in flight
   * belongs to the round in which it ends.
   */
  startRound(): void {
    this.#round = new BlockBitmap(this.#log.blockCount);
  }

  /**
   * Returns the blocks written since the last call, which a migration may now copy, and begins the next round. Writes
   * still in flight will be in the next round.
   */
  takeRound(): BlockBitmap {
    const round = this.#round;
    assert(round !== undefined, "no round was started");
    this.#round = new BlockBitmap(this.#log.blockCount);
    return round;
  }

  /**
   * The blocks that the next `takeRound` will return; undefined if no round was started. Callers must not change this
   * set.
   */
  get round(): BlockBitmap | undefined {
    return this.#round;
  }

  stopRound(): void {
    this.#round = undefined;
  }

  /**
   * Refuses new writes (`STORAGE_FENCED`). Completes when all accepted writes have ended, and their blocks are marked
   * as written.
   */
  fence(): Promise<void> {
    this.#fenced = true;
    this.#letGo();
    return this.#drain();
  }

  unfence(): void {
    this.#fenced = false;
    this.#letGo();
  }

  /** Makes new writes wait. `goOn` or `unfence` lets them continue; `refuseHeld` or `fence` refuses them. */
  hold(): void {
    this.#held ??= Promise.withResolvers();
  }

  /** Makes new writes wait until `goOn`. Completes when no write is in flight any more. */
  still(): Promise<void> {
    this.hold();
    return this.#drain();
  }

  goOn(): void {
    this.#letGo();
  }

  /** Refuses all writes from now on, as `fence` does, but only if `hold` is making them wait. */
  refuseHeld(): void {
    if (this.#held !== undefined) void this.fence();
  }

  #letGo(): void {
    this.#held?.resolve();
    this.#held = undefined;
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    this.#checkOpen("read");
    return this.#store.read(offset, target, purpose);
  }

  isCached(offset: number, length: number): boolean {
    this.#checkOpen("isCached");
    return this.#store.isCached?.(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array): Completion {
    return this.#perform("write", offset, data.length, () => this.#store.write(offset, data));
  }

  /**
   * Writes to one block, unless the guest has written it. The guest's writes wait meanwhile, so that none comes between
   * the test and the write.
   */
  async writeIfUnwritten(offset: number, data: Uint8Array): Promise<void> {
    while (this.#mending !== undefined) await this.#mending;
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#mending = promise;
    try {
      // Wait for writes in flight: one that still waits for the log is not in `written` yet.
      await this.#drain();
      if (!this.written.has(offset / BLOCK_SIZE_BYTES))
        await this.#perform("mend", offset, data.length, () => this.#store.write(offset, data));
    } finally {
      this.#mending = undefined;
      resolve();
    }
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    return this.#perform("writeZeroes", offset, length, () =>
      this.#store.writeZeroes(offset, length, options),
    );
  }

  /** Trims a range. This counts as a write, because the contents may change. */
  trim(offset: number, length: number): Completion {
    return this.#perform("trim", offset, length, () => this.#store.trim(offset, length));
  }

  /** Completes when the data is on disk, and the log's record of written blocks too. */
  flush(): Completion {
    this.#checkOpen("flush");
    const landed = this.#landed;
    const data = this.#store.flush();
    const flushed = data === undefined ? this.#log.flush() : this.#flushBoth(data);
    const isDurable = (): void => {
      this.#durable = Math.max(this.#durable, landed);
    };
    if (flushed !== undefined) return flushed.then(isDurable);
    isDurable();
  }

  /**
   * Like `flush`, but does nothing if no write has ended since the last flush. This saves time while a guest is frozen,
   * because its hypervisor then flushes every disk several times.
   */
  flushWritten(): Completion {
    this.#checkOpen("flush");
    if (this.#durable !== this.#landed) return this.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    this.#checkOpen("extents");
    return this.#store.extents(offset, length);
  }

  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    await this.#drain();
    try {
      await this.#store.close();
    } finally {
      await this.#log.close({ clean: true });
    }
  }

  /**
   * Records the blocks in the log, then performs the write with `issue`. If neither has to wait, this completes
   * within the call, without a promise.
   */
  #perform(operation: string, offset: number, length: number, issue: () => Completion): Completion {
    this.#checkOpen(operation);
    // Check the range before calling the log, which treats a wrong range as a bug, not as a client's mistake.
    checkRange(offset, length, this.sizeBytes);
    if (this.#fenced) throw new StorageError({ code: "STORAGE_FENCED", operation });
    const waiting = this.#held?.promise ?? (operation === "mend" ? undefined : this.#mending);
    if (waiting !== undefined) return waiting.then(() => this.#perform(operation, offset, length, issue));
    const { start, count } = blocksTouched(offset, length);
    const covered = this.#log.cover(start, count);
    if (covered !== undefined) return this.#performLater(covered, start, count, issue);

    let landed: Completion;
    try {
      landed = issue();
    } catch (error) {
      // Mark the blocks even if the write failed, because it may have changed some bytes.
      this.#mark(start, count);
      throw error;
    }
    if (landed === undefined) this.#mark(start, count);
    else return this.#performLater(undefined, start, count, () => landed);
  }

  async #performLater(
    covered: Promise<void> | undefined,
    start: number,
    count: number,
    issue: () => Completion,
  ): Promise<void> {
    this.#inFlight++;
    try {
      // If the log cannot record the blocks, this throws, and the write is not issued. The blocks are marked all the
      // same, which costs little.
      await covered;
      await issue();
    } finally {
      this.#mark(start, count);
      this.#inFlight--;
      if (this.#inFlight === 0) for (const drained of this.#drained.splice(0)) drained();
    }
  }

  #mark(start: number, count: number): void {
    this.#landed++;
    this.#landedAt?.(start, count);
    if (this.#round === undefined || count === 0) return;
    // Fast path: most writes cover one block.
    if (count === 1) this.#round.add(start);
    else this.#round.addRange(start, count);
  }

  async #flushBoth(data: Promise<void>): Promise<void> {
    // Flush the data and the log at the same time, because neither has to come first. If the host crashes when only
    // the log is on disk, some blocks count as written although they were not. This costs a migration extra blocks,
    // but loses no write.
    const [dataFlushed, logFlushed] = await Promise.allSettled([data, (async () => this.#log.flush())()]);
    if (dataFlushed.status === "rejected") throw dataFlushed.reason;
    if (logFlushed.status === "rejected") throw logFlushed.reason;
  }

  #drain(): Promise<void> {
    if (this.#inFlight === 0) return Promise.resolve();
    return new Promise((resolve) => this.#drained.push(resolve));
  }

  #checkOpen(operation: string): void {
    if (this.#closing !== undefined) throw new StorageError({ code: "STORAGE_CLOSED", operation });
  }
}
