/**
 * The common base of files and block devices: a file descriptor, used through the page cache.
 *
 * Reads and writes are synchronous, on the event loop. With cached data that takes 1–2 µs; the asynchronous calls need
 * two thread migrations, which take ten times as long and cost most of the throughput. A guest's read that misses the
 * cache blocks the event loop for one disk access, which is why bulk work has its own process. A migration's reads wait
 * for the disk on a thread instead, where the system allows it (bulk-reader.ts). `fdatasync` takes milliseconds and is
 * asynchronous. So are long reads and writes of a lane's buffer (lane-buffers.ts).
 */

import { closeSync, openSync, write } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { isDiskFull, StorageError, storageErrorOf } from "../errors.ts";
import { fdatasyncLater, readFully, writeFully } from "../files/byte-file.ts";
import { fileIdOf } from "../files/held-file.ts";
import { FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, linuxCalls, SystemCallError } from "../files/linux.ts";
import { sizeOfDescriptor } from "../files/path-size.ts";
import { SharedSync } from "../files/shared-sync.ts";
import { Turns } from "../turns.ts";
import { type BlockStore, type Completion, checkRange } from "./block-store.ts";
import { BulkReader, LONG_BYTES, onBulkThread, readFullyLater } from "./bulk-reader.ts";
import { isForThread } from "./lane-buffers.ts";
import { ReadOrder } from "./read-order.ts";

/** Most bytes zeroed in one call. This blocks the event loop for about 0.1 ms. */
const ZEROES_AT_ONCE_BYTES = 1 << 20;
const ZEROES = new Uint8Array(ZEROES_AT_ONCE_BYTES);
const writeOnThread = promisify(write);

export type FdBlockStoreOptions = {
  fd: number;
  sizeBytes: number;
  readOnly: boolean;
  /** `fallocate` accepts only multiples of this: 1 for files, the logical block size for devices. */
  allocationUnitBytes: number;
};

export type ByteRange = { offset: number; length: number };

export abstract class FdBlockStore implements BlockStore {
  abstract readonly path: string;
  #sizeBytes: number;
  readonly #readOnly: boolean;
  readonly #allocationUnitBytes: number;
  #fd: number;
  readonly #fileId: string | undefined;
  #closing: Promise<void> | undefined;
  readonly #inFlight = new Set<Promise<unknown>>();
  /** `fallocate` modes that this file system or device refused. */
  readonly #unsupported = new Set<number>();
  #keepsSpace = false;
  #isReserved = false;
  #triesUncached = true;
  #syncFailure: StorageError | undefined;
  readonly #sync = new SharedSync(() => this.#fdatasync());
  /** Serialises writes on threads: the file system locks the file for each, so other threads would only spin. */
  readonly #threadWrites = new Turns();
  readonly #threadReads = new ReadOrder();
  /** See `#readingFd`. */
  #secondFd: number | undefined;
  #dropped: Promise<void> = Promise.resolve();
  /** Set at the first bulk read. `reader` is undefined if the system does not support a `BulkReader` for this file. */
  #bulk: { reader: BulkReader | undefined } | undefined;

  constructor(options: FdBlockStoreOptions) {
    this.#fd = options.fd;
    this.#fileId = fileIdOf(this.link);
    this.#sizeBytes = options.sizeBytes;
    this.#readOnly = options.readOnly;
    this.#allocationUnitBytes = options.allocationUnitBytes;
  }

  get sizeBytes(): number {
    return this.#sizeBytes;
  }

  /** A path that opens the store's file, even if that is deleted, until the store is closed. */
  get link(): string {
    return `/proc/self/fd/${this.openFd("link")}`;
  }

  /** True if `path` leads to the file or device that this store has open, or had when it was closed. */
  isAt(path: string): boolean {
    return fileIdOf(path) === this.#fileId;
  }

  /**
   * Adapts the store to a file or device that has grown. The file must have its new size already, because this store
   * never resizes it.
   */
  grow(sizeBytes: number): void {
    const foundBytes = this.roomBytes();
    if (sizeBytes < this.#sizeBytes || sizeBytes > foundBytes) {
      const reason = `cannot grow from ${this.#sizeBytes} to ${sizeBytes} bytes: the file or device has ${foundBytes}`;
      throw new StorageError({ code: "STORAGE_IO", operation: "grow", reason });
    }
    this.#sizeBytes = sizeBytes;
  }

  /**
   * Says whether trims and writes of zeroes must keep the disk space of their range, or may free it. Resolves when
   * all operations that began earlier have ended.
   */
  async keepSpace(keepsSpace: boolean): Promise<void> {
    this.#keepsSpace = keepsSpace;
    await Promise.allSettled(this.#inFlight);
  }

  /** From now on, writes of zeroes keep the space that the operator has reserved. A guest's trim still frees it. */
  keepReserved(): void {
    this.#isReserved = true;
  }

  abstract extents(offset: number, length: number): ReturnType<BlockStore["extents"]>;

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    checkRange(offset, target.length, this.sizeBytes);
    const fd = this.openFd("read");
    if (isForThread(target))
      return this.track(
        this.#threadReads.run({ offset, length: target.length }, () => this.#readLater(fd, offset, target)),
      );
    const bulk = purpose === "bulk" ? this.#bulkReader(fd) : undefined;
    if (bulk !== undefined) {
      const done = bulk.read(offset, target);
      return done && this.track(done);
    }
    this.readSync(offset, target);
  }

  /** Reads within the call, also into a lane's buffer. */
  readSync(offset: number, target: Uint8Array): void {
    if (readFully(this.openFd("read"), offset, target) === target.length) return;
    throw new StorageError({ code: "STORAGE_IO", operation: "read", reason: "the file was truncated" });
  }

  isCached(offset: number, length: number): boolean {
    checkRange(offset, length, this.sizeBytes);
    return this.#bulkReader(this.openFd("isCached"))?.isCached(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array): Completion {
    checkRange(offset, data.length, this.sizeBytes);
    const fd = this.writableFd("write");
    if (isForThread(data))
      return this.track(this.#threadWrites.run(() => this.#writeLater(fd, offset, data)));
    writeFully(fd, offset, data);
  }

  /** Writes within the call, also from a lane's buffer. The range must lie within the store. */
  writeSync(offset: number, data: Uint8Array): void {
    writeFully(this.writableFd("write"), offset, data);
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    checkRange(offset, length, this.sizeBytes);
    const fd = this.writableFd("writeZeroes");
    const modes =
      options.mayUnmap && this.mayFree ? [FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE] : [FALLOC_ZERO_RANGE];
    if (length > ZEROES_AT_ONCE_BYTES) return this.track(this.#zeroLongRange(fd, offset, length, modes));
    if (length > 0 && !this.#allocate(fd, offset, length, modes))
      writeFully(fd, offset, ZEROES.subarray(0, length));
  }

  trim(offset: number, length: number): Completion {
    checkRange(offset, length, this.sizeBytes);
    const fd = this.writableFd("trim");
    if (this.#keepsSpace) return;
    // `fallocate` accepts only whole units. If the range covers only a part of its first or last unit, leave that
    // part as it is, which `trim` may do.
    const unit = this.#allocationUnitBytes;
    const start = Math.ceil(offset / unit) * unit;
    const end = Math.floor((offset + length) / unit) * unit;
    if (end <= start) return;
    if (end - start > ZEROES_AT_ONCE_BYTES) {
      return this.track(this.#allocateLater(fd, start, end - start, [FALLOC_PUNCH_HOLE]).then(() => {}));
    }
    this.#allocate(fd, start, end - start, [FALLOC_PUNCH_HOLE]);
  }

  flush(): Completion {
    this.openFd("flush");
    return this.#sync.request();
  }

  /**
   * Removes ranges from the host's page cache. Only what is on disk is removed, so call this after a flush. Does nothing
   * where the system call is missing, and stops when the store is closed.
   */
  dropCached(ranges: readonly ByteRange[]): Promise<void> {
    // Run one call at a time, so that threads stay free for reads, and `close` waits for one call at most.
    this.#dropped = this.#dropped.then(() => this.#drop(ranges));
    return this.#dropped;
  }

  /** Removes the whole file or device from the page cache, without waiting for bulk work. Never rejects. */
  async dropAllCached(): Promise<void> {
    const calls = this.#closing === undefined ? linuxCalls() : undefined;
    if (calls !== undefined) await this.track(calls.dropCachedLater(this.#fd, { offset: 0, length: 0 }));
  }

  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  /** The largest size to which `grow` may extend the store: the present size of the file or device. */
  protected roomBytes(): number {
    return sizeOfDescriptor(this.openFd("grow"));
  }

  /** Whether a write of zeroes may free the space of its range. */
  protected get mayFree(): boolean {
    return !this.#keepsSpace && !this.#isReserved;
  }

  protected openFd(operation: string): number {
    if (this.#closing !== undefined) throw new StorageError({ code: "STORAGE_CLOSED", operation });
    return this.#fd;
  }

  protected writableFd(operation: string): number {
    const fd = this.openFd(operation);
    if (this.#readOnly) throw new StorageError({ code: "STORAGE_READ_ONLY", operation });
    return fd;
  }

  /** Tries to read or write without filling the page cache. On false, the caller falls back to normal I/O. */
  async #movedUncached(operation: "read" | "write", offset: number, bytes: Uint8Array): Promise<boolean> {
    const calls = this.#triesUncached ? linuxCalls() : undefined;
    if (calls === undefined) return false;
    const fd = operation === "read" ? this.#readingFd() : this.#fd;
    const count = await onBulkThread(() => calls.uncachedLater(operation, fd, offset, bytes));
    if (count === -1) this.#triesUncached = false;
    return count === bytes.length;
  }

  /** The kernel keeps one read-ahead state for each open file, which the guest's reads would upset. */
  #readingFd(): number {
    try {
      this.#secondFd ??= openSync(`/proc/self/fd/${this.#fd}`, "r");
      return this.#secondFd;
    } catch {
      // The first descriptor is only slower.
      return this.#fd;
    }
  }

  async #readLater(fd: number, offset: number, target: Uint8Array): Promise<void> {
    if (await this.#movedUncached("read", offset, target)) return;
    const bulk = this.#bulkReader(fd);
    await (bulk === undefined ? readFullyLater(fd, offset, target) : bulk.read(offset, target));
  }

  async #writeLater(fd: number, offset: number, data: Uint8Array): Promise<void> {
    // Short ranges stay in the cache: the guest has probably just written them, and will use them again.
    if (data.length >= LONG_BYTES && (await this.#movedUncached("write", offset, data))) return;
    try {
      for (let done = 0; done < data.length; )
        done += (await onBulkThread(() => writeOnThread(fd, data, done, data.length - done, offset + done)))
          .bytesWritten;
    } catch (error) {
      throw storageErrorOf(error, "write");
    }
  }

  async #close(): Promise<void> {
    await Promise.allSettled(this.#inFlight);
    await this.#sync.idle();
    if (this.#secondFd !== undefined) closeSync(this.#secondFd);
    closeSync(this.#fd);
    this.#fd = -1;
  }

  async #drop(ranges: readonly ByteRange[]): Promise<void> {
    const calls = linuxCalls();
    if (calls === undefined) return;
    for (const range of ranges) {
      await onBulkThread(async () => {
        // Skip the remaining ranges once the store is closing, because a frozen guest may be waiting for `close`.
        if (this.#closing === undefined) await this.track(calls.dropCachedLater(this.#fd, range));
      });
    }
  }

  #bulkReader(fd: number): BulkReader | undefined {
    this.#bulk ??= { reader: BulkReader.of(fd, (ranges) => this.dropCached(ranges)) };
    return this.#bulk.reader;
  }

  /** Makes `close` wait until the operation has ended, so that its file descriptor stays open. */
  protected track<Result>(operation: Promise<Result>): Promise<Result> {
    const tracked = operation.finally(() => this.#inFlight.delete(tracked));
    this.#inFlight.add(tracked);
    return tracked;
  }

  async #fdatasync(): Promise<void> {
    // After a failed sync the kernel drops the pages that it could not write, and reports that only once. A later
    // sync would succeed although data is lost, so keep the first failure.
    if (this.#syncFailure !== undefined) throw this.#syncFailure;
    try {
      await fdatasyncLater(this.#fd);
    } catch (error) {
      throw (this.#syncFailure = storageErrorOf(error, "fdatasync"));
    }
  }

  /**
   * Calls `fallocate` with one mode after the other, until one works. Returns whether one did; a refused mode changes
   * nothing.
   */
  #allocate(fd: number, offset: number, length: number, modes: readonly number[]): boolean {
    const calls = linuxCalls();
    if (calls === undefined || !this.#aligned(offset, length)) return false;
    return modes.some((mode) => {
      if (this.#unsupported.has(mode)) return false;
      return this.#judge(mode, calls.fallocate(fd, { mode, offset, length }));
    });
  }

  async #allocateLater(
    fd: number,
    offset: number,
    length: number,
    modes: readonly number[],
  ): Promise<boolean> {
    const calls = linuxCalls();
    if (calls === undefined || !this.#aligned(offset, length)) return false;
    for (const mode of modes) {
      if (this.#unsupported.has(mode)) continue;
      if (this.#judge(mode, await calls.fallocateLater(fd, { mode, offset, length }))) return true;
    }
    return false;
  }

  #aligned(offset: number, length: number): boolean {
    return offset % this.#allocationUnitBytes === 0 && length % this.#allocationUnitBytes === 0;
  }

  #judge(mode: number, errno: number): boolean {
    if (errno === 0) return true;
    const error = new SystemCallError("fallocate", errno);
    // The call was interrupted by a signal, or there is no space for new extents. The caller writes zeroes instead,
    // which shows whether the disk is full.
    if (error.code === "EINTR" || isDiskFull(error)) return false;
    if (error.code === "EIO") throw storageErrorOf(error, "fallocate");
    this.#unsupported.add(mode);
    return false;
  }

  async #zeroLongRange(fd: number, offset: number, length: number, modes: readonly number[]): Promise<void> {
    const unit = this.#allocationUnitBytes;
    const start = Math.ceil(offset / unit) * unit;
    const end = Math.floor((offset + length) / unit) * unit;
    if (await this.#allocateLater(fd, start, end - start, modes)) {
      writeFully(fd, offset, ZEROES.subarray(0, start - offset));
      writeFully(fd, end, ZEROES.subarray(0, offset + length - end));
      return;
    }
    for (let done = 0; done < length; done += ZEROES_AT_ONCE_BYTES) {
      writeFully(fd, offset + done, ZEROES.subarray(0, Math.min(ZEROES_AT_ONCE_BYTES, length - done)));
      await setImmediate();
    }
  }
}
