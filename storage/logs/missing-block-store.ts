/**
 * A disk at the destination of a migration in post-copy, while some of its blocks are still at the source.
 *
 *                 read / write of a part: pull, wait
 *      missing ─────────────────────────────────────────▶ present
 *         │  arrive: check and write under one lock           ▲
 *         └── write, zeroes, trim of the whole block ─────────┘ (supersedes)
 *
 * A block that is present never becomes missing again. While it is missing, this disk may hold old contents of a
 * replica, which must not be read. An operation that changes a missing block locks it while the inner store works.
 * After that the block becomes present in one step: in the log, in memory, and for waiting operations.
 *
 * - An arriving block waits for a superseding write in progress. If the write succeeds, the block is late and is
 *   dropped; if it fails, the block is stored. So one of the two versions always survives.
 * - A write waits for an arriving block in progress, because the inner store promises no order between the two.
 *
 * Guest reads and partial writes wait as long as the link is lost; only `refuseWaiting` and `close` end them.
 */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import type { PostCopyCounts } from "../../protocol/messages.ts";
import {
  BLOCK_SIZE_BYTES,
  type BlockIndex,
  type BlockRun,
  blockCountOf,
  byteRangeOf,
} from "../../protocol/units.ts";
import { type BlockRangeLock, BlockRangeLocks } from "../blocks/block-range-locks.ts";
import {
  type BlockStore,
  blocksCovered,
  blocksTouched,
  type Completion,
  checkRange,
} from "../blocks/block-store.ts";
import { BlockWaits } from "../blocks/block-waits.ts";
import { withMissing } from "../blocks/missing-extents.ts";
import { StorageError } from "../errors.ts";
import { SharedSync } from "../files/shared-sync.ts";
import { allDone } from "../queues.ts";
import type { PresenceLog } from "./presence-log.ts";

export type MissingBlockStoreDeps = {
  store: BlockStore;
  presence: PresenceLog;
  /**
   * Requests blocks from the source, because operations wait for them. Called once for each block, unless
   * `requestedAgain` is called.
   */
  pull: (runs: readonly BlockRun[]) => void;
  /**
   * Called when no block is missing any more, although the last ones may not be on disk yet. Not called if none was
   * missing at first.
   */
  onComplete?: () => void;
};

export class MissingBlockStore implements BlockStore {
  #sizeBytes: number;
  readonly #store: BlockStore;
  readonly #presence: PresenceLog;
  readonly #missing: BlockBitmap;
  readonly #onComplete: () => void;
  readonly #waits: BlockWaits;
  /** Locks on missing blocks that a guest is overwriting. They may overlap each other. */
  readonly #superseding = new BlockRangeLocks();
  /** Locks on blocks that have arrived from the source and are being stored. */
  readonly #arriving = new BlockRangeLocks();
  readonly #counts = { pushed: 0, pulled: 0, superseded: 0, late: 0 };
  readonly #flushes: SharedSync;
  #flushesRunning = 0;
  #closing: Promise<void> | undefined;

  /** Takes ownership of the store and of the log of missing blocks: `close` closes both. */
  constructor(parts: MissingBlockStoreDeps) {
    const { store, presence } = parts;
    assert(presence.missing.blockCount === blockCountOf(store.sizeBytes), "a presence log of another size");
    this.#store = store;
    this.#presence = presence;
    this.#missing = presence.missing;
    this.#onComplete = parts.onComplete ?? (() => {});
    this.#waits = new BlockWaits(parts.pull, (block) => this.#missing.has(block) && !this.#locked(block));
    this.#flushes = new SharedSync(() => presence.flush(() => store.flush()));
    this.#sizeBytes = store.sizeBytes;
  }

  get sizeBytes(): number {
    return this.#sizeBytes;
  }

  /**
   * Adapts the store to a disk that has grown. Do not call this while blocks are missing: the old last block may be
   * short, and would arrive from the source in its old length.
   */
  async grow(sizeBytes: number): Promise<void> {
    this.#checkOpen("grow");
    assert(this.#missing.population === 0, "a disk grows while blocks of it are missing");
    await this.#store.grow?.(sizeBytes);
    this.#presence.grow(blockCountOf(sizeBytes));
    this.#sizeBytes = sizeBytes;
  }

  /** The blocks that are still at the source. Callers must not change this set. */
  get missing(): BlockBitmap {
    return this.#missing;
  }

  /**
   * Counts blocks by how they stopped being missing. `pushed` came without a request, `pulled` after one, and
   * `superseded` were overwritten by the guest. `late` blocks came when they were no longer missing, and were
   * dropped.
   */
  get counts(): PostCopyCounts {
    return { ...this.#counts };
  }

  /**
   * Returns the blocks that operations still wait for, and notes that they are requested. Call this after a
   * reconnect, or if an arriving block could not be stored.
   */
  requestedAgain(): readonly BlockRun[] {
    return this.#waits.requestAll();
  }

  /**
   * Stores blocks that come from the source, if they are still missing. `data` holds the blocks of `runs` back to back
   * (the last block of the disk may be short); those of `zeroes` are all zero. The caller may reuse `data` once this
   * completed. If it fails, blocks not stored are still missing.
   */
  arrive(runs: readonly BlockRun[], zeroes: readonly BlockRun[], data: Uint8Array): Completion {
    this.#checkOpen("arrive");
    this.#checkArrival(runs, zeroes, data);
    const later: Promise<void>[] = [];
    let at = 0;
    for (const run of runs) {
      const { length } = byteRangeOf(run, this.sizeBytes);
      this.#arriveRun(run, data.subarray(at, at + length), later);
      at += length;
    }
    for (const run of zeroes) this.#arriveRun(run, undefined, later);
    if (later.length > 0) return allDone(later);
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    this.#checkOpen("read");
    checkRange(offset, target.length, this.sizeBytes);
    const touched = blocksTouched(offset, target.length);
    if (!this.#anyMissing(touched)) return this.#store.read(offset, target, purpose);
    return this.#readLater(touched, offset, target);
  }

  isCached(offset: number, length: number): boolean {
    this.#checkOpen("isCached");
    return this.#store.isCached?.(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array): Completion {
    return this.#supersede("write", offset, data.length, () => this.#store.write(offset, data));
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    const issue = (): Completion => this.#store.writeZeroes(offset, length, options);
    return this.#supersede("writeZeroes", offset, length, issue);
  }

  /**
   * Trims a range. A missing block that is only partly in it is left alone, as `trim` may do. A missing block that is
   * wholly in it need not be fetched, but is filled with zeroes: a real trim could leave the old contents of this
   * disk, which this guest never wrote.
   */
  trim(offset: number, length: number): Completion {
    this.#checkOpen("trim");
    checkRange(offset, length, this.sizeBytes);
    const touched = blocksTouched(offset, length);
    if (!this.#anyMissing(touched)) return this.#store.trim(offset, length);
    const covered = blocksCovered(offset, length, this.sizeBytes);
    const last = touched.start + touched.count - 1;
    const skipsFirst = !contains(covered, touched.start) && this.#missing.has(touched.start);
    const skipsLast = !contains(covered, last) && this.#missing.has(last);
    const start = skipsFirst ? (touched.start + 1) * BLOCK_SIZE_BYTES : offset;
    const end = skipsLast ? last * BLOCK_SIZE_BYTES : offset + length;
    if (end <= start) return;
    return this.writeZeroes(start, end - start, { mayUnmap: true });
  }

  /** Flushes the data first, and then the record of which blocks are present: see `PresenceLog`. */
  flush(): Completion {
    this.#checkOpen("flush");
    // Blocks may arrive during the flush, so the log must learn of its failure as long as any are missing.
    const isSettled = this.#missing.population === 0 && !this.#presence.flushNeeded;
    if (isSettled && this.#flushesRunning === 0) return this.#store.flush();
    this.#flushesRunning++;
    return this.#flushes.request().finally(() => this.#flushesRunning--);
  }

  /**
   * Returns where the range has data and where it has holes. Missing blocks count as data, because only the source
   * knows their contents.
   */
  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    this.#checkOpen("extents");
    checkRange(offset, length, this.sizeBytes);
    // Look up the missing blocks first, because some may arrive while the inner store looks for holes.
    const missing = this.#missingRuns(blocksTouched(offset, length));
    const extents = this.#store.extents(offset, length);
    if (extents instanceof Promise) {
      return extents.then((found) => found && withMissing(found, missing));
    }
    return extents && withMissing(extents, missing);
  }

  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  /** Fails the operations that wait for a missing block, now or later. */
  refuseWaiting(): void {
    this.#waits.rejectAll(
      new StorageError({ code: "STORAGE_PULL_FAILED", operation: "close", reason: "the disk was closed" }),
    );
  }

  async #close(): Promise<void> {
    this.refuseWaiting();
    await Promise.all([this.#superseding.allReleased(), this.#arriving.allReleased(), this.#flushes.idle()]);
    try {
      await this.#store.close();
    } finally {
      await this.#presence.close();
    }
  }

  async #readLater(touched: BlockRun, offset: number, target: Uint8Array): Promise<void> {
    await this.#waits.wait(this.#missingRuns(touched));
    await this.#store.read(offset, target);
  }

  #supersede(operation: string, offset: number, length: number, issue: () => Completion): Completion {
    this.#checkOpen(operation);
    checkRange(offset, length, this.sizeBytes);
    const touched = blocksTouched(offset, length);
    if (!this.#anyMissing(touched)) return issue();
    const covered = blocksCovered(offset, length, this.sizeBytes);
    const obstacle = this.#obstacle(touched, covered);
    if (obstacle === undefined) return this.#issue(covered, issue);
    return this.#supersedeLater({ operation, touched, covered, issue }, obstacle);
  }

  async #supersedeLater(
    write: { operation: string; touched: BlockRun; covered: BlockRun; issue: () => Completion },
    obstacle: Promise<void> | undefined,
  ): Promise<void> {
    while (obstacle !== undefined) {
      await obstacle;
      this.#checkOpen(write.operation);
      // While waiting, anything may have changed, so check again. Nothing can change between this check and the
      // write.
      obstacle = this.#obstacle(write.touched, write.covered);
    }
    await this.#issue(write.covered, write.issue);
  }

  /**
   * Returns what a write has to wait for: the old contents of blocks that it covers only in part, or arriving blocks
   * that are being stored. Undefined if it can begin.
   */
  #obstacle(touched: BlockRun, covered: BlockRun): Promise<void> | undefined {
    const last = touched.start + touched.count - 1;
    const parts = touched.count > 1 ? [touched.start, last] : [touched.start];
    const wanted = parts.filter((block) => !contains(covered, block) && this.#missing.has(block));
    if (wanted.length > 0) return this.#waits.wait(wanted.map((start) => ({ start, count: 1 })));
    return this.#arriving.released(covered);
  }

  /** Performs a write with `issue`. If it succeeds, the blocks that it covers completely are no longer missing. */
  #issue(covered: BlockRun, issue: () => Completion): Completion {
    const landed = issue();
    if (!this.#anyMissing(covered)) return landed;
    if (landed === undefined) this.#becomePresent(covered, "superseded");
    else return this.#holding(this.#superseding, covered, landed, "superseded");
  }

  /**
   * Handles a run of blocks that came from the source. Drops those that are no longer missing, stores the others, and
   * lets a block wait if a write or another arrival is changing it.
   */
  #arriveRun(run: BlockRun, data: Uint8Array | undefined, later: Promise<void>[]): void {
    const end = run.start + run.count;
    const bytesFrom = (start: BlockIndex): Uint8Array | undefined =>
      data?.subarray((start - run.start) * BLOCK_SIZE_BYTES);
    for (let at = run.start; at < end; ) {
      const missing = this.#missing.nextRun(at, end - at, end);
      const start = missing?.start ?? end;
      this.#counts.late += start - at;
      if (missing === undefined) return;
      const whole = { start, count: Math.min(missing.count, end - start) };
      const holder = this.#firstHolder(whole);
      if (holder === undefined || holder.start > start) {
        const free = { start, count: Math.min(holder?.start ?? end, start + whole.count) - start };
        this.#storeArrival(free, bytesFrom(start), later);
        at = start + free.count;
      } else {
        const held = { start, count: Math.min(holder.end, start + whole.count) - start };
        later.push(this.#arriveAfter(holder.released, held, bytesFrom(start)));
        at = start + held.count;
      }
    }
  }

  /** Returns the lock with the lowest start among those on blocks of `run`. */
  #firstHolder(run: BlockRun): BlockRangeLock | undefined {
    const write = this.#superseding.first(run);
    const arrival = this.#arriving.first(run);
    if (write === undefined || arrival === undefined) return write ?? arrival;
    return write.start <= arrival.start ? write : arrival;
  }

  async #arriveAfter(released: Promise<void>, run: BlockRun, data: Uint8Array | undefined): Promise<void> {
    await released;
    this.#checkOpen("arrive");
    const later: Promise<void>[] = [];
    this.#arriveRun(run, data, later);
    await allDone(later);
  }

  #storeArrival(run: BlockRun, data: Uint8Array | undefined, later: Promise<void>[]): void {
    const { offset, length } = byteRangeOf(run, this.sizeBytes);
    try {
      const landed =
        data === undefined
          ? this.#store.writeZeroes(offset, length, { mayUnmap: true })
          : this.#store.write(offset, data.subarray(0, length));
      if (landed === undefined) this.#becomePresent(run, "arrived");
      else later.push(this.#holding(this.#arriving, run, landed, "arrived"));
    } catch (error) {
      later.push(Promise.reject(error));
    }
  }

  /**
   * Locks `run` until the inner store has answered. If the write succeeded, its blocks stop being missing at the same
   * moment.
   */
  async #holding(
    locks: BlockRangeLocks,
    run: BlockRun,
    landed: Promise<void>,
    how: "superseded" | "arrived",
  ): Promise<void> {
    const release = locks.acquire(run);
    try {
      await landed;
      this.#becomePresent(run, how);
    } finally {
      release();
      // Operations that began meanwhile did not request these blocks, because they were about to be stored. If that
      // failed, request them now.
      this.#waits.requestNew();
    }
  }

  #becomePresent(run: BlockRun, how: "superseded" | "arrived"): void {
    for (const present of this.#missingRuns(run)) {
      const asked = this.#waits.countRequested(present);
      this.#presence.markPresent(present);
      if (how === "superseded") this.#counts.superseded += present.count;
      else {
        this.#counts.pulled += asked;
        this.#counts.pushed += present.count - asked;
      }
      this.#waits.resolve(present);
      if (this.#missing.population === 0) this.#onComplete();
    }
  }

  #anyMissing(run: BlockRun): boolean {
    if (this.#missing.population === 0 || run.count === 0) return false;
    if (run.count === 1) return this.#missing.has(run.start);
    return this.#missing.next(run.start, run.start + run.count) !== undefined;
  }

  #missingRuns(run: BlockRun): BlockRun[] {
    const runs: BlockRun[] = [];
    const end = run.start + run.count;
    for (let from = run.start; from < end; ) {
      const next = this.#missing.nextRun(from, end - from, end);
      if (next === undefined) break;
      const count = Math.min(next.count, end - next.start);
      runs.push({ start: next.start, count });
      from = next.start + count;
    }
    return runs;
  }

  #locked(block: BlockIndex): boolean {
    return this.#firstHolder({ start: block, count: 1 }) !== undefined;
  }

  #checkArrival(runs: readonly BlockRun[], zeroes: readonly BlockRun[], data: Uint8Array): void {
    let lengthSum = 0;
    for (const run of [...runs, ...zeroes]) {
      const valid = Number.isSafeInteger(run.start) && Number.isSafeInteger(run.count);
      if (!valid || run.start < 0 || run.count < 1 || run.start + run.count > this.#missing.blockCount) {
        throw new StorageError({ code: "STORAGE_BAD_ARRIVAL", reason: `run ${run.start}+${run.count}` });
      }
    }
    for (const run of runs) lengthSum += byteRangeOf(run, this.sizeBytes).length;
    if (lengthSum === data.length) return;
    throw new StorageError({
      code: "STORAGE_BAD_ARRIVAL",
      reason: `${data.length} bytes arrived, and ${lengthSum} were expected`,
    });
  }

  #checkOpen(operation: string): void {
    if (this.#closing !== undefined) throw new StorageError({ code: "STORAGE_CLOSED", operation });
  }
}

function contains(run: BlockRun, block: BlockIndex): boolean {
  return block >= run.start && block < run.start + run.count;
}
