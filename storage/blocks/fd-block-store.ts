/**
 * The common base of files and block devices: a file descriptor, used through the page cache. Only long runs of bulk
 * data (bulk-buffers.ts) use direct I/O, which copies nothing and allocates no page.
 *
 * A read of cached data completes within the call. In the daemon, any other read waits for the disk on a thread.
 *
 * Linux cannot tell beforehand whether a write will wait. So all writes to an external disk (disk-threads.ts) run on
 * threads. They keep the order that synchronous calls would have: a read, write or flush begins after the earlier writes
 * to its range. Elsewhere only long writes get a thread: zeroes, and bulk data.
 */

import { close, closeSync, constants, open, write } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { isDiskFull, StorageError, storageErrorOf } from "../errors.ts";
import { isAligned } from "../files/aligned-buffer.ts";
import { fdatasyncLater, readFully, writeFully } from "../files/byte-file.ts";
import { type DiskThreads, hasHome, threadsOfOpen } from "../files/disk-threads.ts";
import { fileIdOf } from "../files/held-file.ts";
import { FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, linuxCalls, SystemCallError } from "../files/linux.ts";
import { sizeOfDescriptor } from "../files/path-size.ts";
import { SharedSync } from "../files/shared-sync.ts";
import { SerialQueue } from "../queues.ts";
import { type BlockStore, type Completion, checkRange } from "./block-store.ts";
import { isForThread } from "./bulk-buffers.ts";
import { BulkReader, LONG_BYTES, type OpenFile, readFullyLater } from "./bulk-reader.ts";
import { ReadOrder } from "./read-order.ts";
import { WriteOrder } from "./write-order.ts";

/** Most bytes zeroed in one call. This blocks the event loop for about 0.1 ms. */
const ZEROES_AT_ONCE_BYTES = 1 << 20;
const ZEROES = new Uint8Array(ZEROES_AT_ONCE_BYTES);
const writeOnThread = promisify(write);
const openOnThread = promisify(open);
const closeOnThread = promisify(close);

export type FdBlockStoreOptions = {
  fd: number;
  sizeBytes: number;
  readOnly: boolean;
  /** `fallocate` accepts only multiples of this: 1 for files, the logical block size for devices. */
  allocationUnitBytes: number;
  /** The file may be shorter than the store, whose rest reads as zeroes. */
  mayEndEarly?: boolean;
};

export type ByteRange = { offset: number; length: number };

export abstract class FdBlockStore implements BlockStore {
  abstract readonly path: string;
  #sizeBytes: number;
  readonly #readOnly: boolean;
  readonly #allocationUnitBytes: number;
  protected readonly threads: DiskThreads;
  /** Invalid after `close`. */
  readonly #file: OpenFile;
  readonly #order = new WriteOrder();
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
  /** Serialises long writes: the file system locks the file for each, so other threads would only spin. */
  readonly #threadWrites = new SerialQueue();
  readonly #threadReads = new ReadOrder();
  /** See `#readingFd`. */
  #secondFd: Promise<number | undefined> | undefined;
  #directFd: Promise<number | undefined> | undefined;
  #triesDirect = true;
  #dropped: Promise<void> = Promise.resolve();
  /** Set at the first read. `reader` is undefined if the system does not support a `BulkReader` for this file. */
  #bulk: { reader: BulkReader | undefined } | undefined;

  constructor(options: FdBlockStoreOptions) {
    const { fd, mayEndEarly = false } = options;
    this.threads = threadsOfOpen(fd);
    this.#file = { fd, threads: this.threads, mayEndEarly };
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
    await this.#settled();
  }

  /** From now on, writes of zeroes keep the space that the operator has reserved. A guest's trim still frees it. */
  keepReserved(): void {
    this.#isReserved = true;
  }

  abstract extents(offset: number, length: number): ReturnType<BlockStore["extents"]>;

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    checkRange(offset, target.length, this.sizeBytes);
    this.openFd("read");
    const written = this.afterWrites(offset, target.length);
    const done =
      written?.then(() => this.#read(offset, target, purpose)) ?? this.#read(offset, target, purpose);
    return done && this.track(done);
  }

  isCached(offset: number, length: number): boolean {
    checkRange(offset, length, this.sizeBytes);
    this.openFd("isCached");
    return this.#bulkReader()?.isCached(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array): Completion {
    checkRange(offset, data.length, this.sizeBytes);
    const fd = this.writableFd("write");
    if (this.#suitsDirectIo(offset, data))
      return this.#order.run(offset, data.length, () => this.#writeDirectly(offset, data), true);
    if (this.mustWait(offset, data.length) || isForThread(data))
      return this.inOrder(offset, data.length, () => this.writeBytes(offset, data));
    writeFully(fd, offset, data);
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    checkRange(offset, length, this.sizeBytes);
    const fd = this.writableFd("writeZeroes");
    if (length > ZEROES_AT_ONCE_BYTES || this.mustWait(offset, length))
      return this.inOrder(offset, length, () => this.zeroBytes(offset, length, options));
    if (length > 0 && !this.#allocate(fd, offset, length, this.#zeroingModes(options)))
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
    if (end - start > ZEROES_AT_ONCE_BYTES || this.mustWait(start, end - start)) {
      return this.inOrder(start, end - start, async () => {
        await this.#allocateLater(start, end - start, [FALLOC_PUNCH_HOLE]);
      });
    }
    this.#allocate(fd, start, end - start, [FALLOC_PUNCH_HOLE]);
  }

  flush(): Completion {
    this.openFd("flush");
    const written = this.threads.isExternal ? this.afterWrites(0, this.sizeBytes) : undefined;
    return written === undefined
      ? this.#sync.request()
      : this.track(written.then(() => this.#sync.request()));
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
    if (calls === undefined) return;
    await this.track(this.threads.run(() => calls.dropCachedLater(this.#file.fd, { offset: 0, length: 0 })));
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
    return this.#file.fd;
  }

  protected writableFd(operation: string): number {
    const fd = this.openFd(operation);
    if (this.#readOnly) throw new StorageError({ code: "STORAGE_READ_ONLY", operation });
    return fd;
  }

  /** Runs a change of the range after the earlier ones. `close` waits for it. */
  protected inOrder(offset: number, length: number, change: () => Promise<void>): Promise<void> {
    return this.#order.run(offset, length, change);
  }

  /** Resolves when the present changes of the range have ended; undefined if there are none. */
  protected afterWrites(offset: number, length: number): Promise<unknown> | undefined {
    return this.#order.isIdle ? undefined : this.#order.after(offset, length);
  }

  /** Reads on a thread, whatever writes are in flight. */
  protected readBytes(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    return readFullyLater(this.#file, offset, target, purpose);
  }

  /** Call this within `inOrder`. */
  protected async writeBytes(offset: number, data: Uint8Array): Promise<void> {
    if (isForThread(data)) await this.#threadWrites.run(() => this.#writeBulk(offset, data));
    else if (!this.threads.isExternal) writeFully(this.#file.fd, offset, data);
    else if (data.length < LONG_BYTES) await this.#writeLater(offset, data);
    else await this.#threadWrites.run(() => this.#writeLater(offset, data));
  }

  /** Call this within `inOrder`. */
  protected async zeroBytes(offset: number, length: number, options: { mayUnmap: boolean }): Promise<void> {
    const unit = this.#allocationUnitBytes;
    const start = Math.ceil(offset / unit) * unit;
    const end = Math.floor((offset + length) / unit) * unit;
    if (end > start && (await this.#allocateLater(start, end - start, this.#zeroingModes(options)))) {
      await this.writeBytes(offset, ZEROES.subarray(0, start - offset));
      await this.writeBytes(end, ZEROES.subarray(0, offset + length - end));
      return;
    }
    for (let done = 0; done < length; done += ZEROES_AT_ONCE_BYTES) {
      await this.writeBytes(offset + done, ZEROES.subarray(0, Math.min(ZEROES_AT_ONCE_BYTES, length - done)));
      await setImmediate();
    }
  }

  /** Whether even a short change of the range cannot be made within the call. */
  protected mustWait(offset: number, length: number): boolean {
    return this.threads.isExternal || this.afterWrites(offset, length) !== undefined;
  }

  #zeroingModes({ mayUnmap }: { mayUnmap: boolean }): number[] {
    return mayUnmap && this.mayFree ? [FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE] : [FALLOC_ZERO_RANGE];
  }

  #read(offset: number, target: Uint8Array, purpose: "bulk" | undefined): Completion {
    if (target.length === 0) return;
    if (this.#suitsDirectIo(offset, target) && !this.#bulkReader()!.isCached(offset, target.length))
      return this.#readDirectly(offset, target);
    if (isForThread(target))
      return this.#threadReads.run({ offset, length: target.length }, () => this.#readBulk(offset, target));
    // A command has no guests to keep waiting.
    const reader = purpose === "bulk" || hasHome() ? this.#bulkReader() : undefined;
    if (reader !== undefined && purpose === "bulk") return reader.read(offset, target);
    // Some file systems, such as tmpfs, cannot read from the cache alone. At home they are read within the call.
    const count =
      reader?.readCached(offset, target) ??
      (this.threads.isExternal ? 0 : readFully(this.#file.fd, offset, target));
    if (count < target.length) return this.readBytes(offset + count, target.subarray(count), purpose);
  }

  /** A file server has no `BulkReader`. Without its cache, each read and write would wait for a round trip. */
  #suitsDirectIo(offset: number, bytes: Uint8Array): boolean {
    if (!this.#triesDirect || bytes.length < LONG_BYTES || !isForThread(bytes)) return false;
    return isAligned(offset, bytes) && this.#bulkReader() !== undefined;
  }

  async #readDirectly(offset: number, target: Uint8Array): Promise<void> {
    if (!(await this.#movedDirectly("read", offset, target))) await this.#readBulk(offset, target);
  }

  async #writeDirectly(offset: number, data: Uint8Array): Promise<void> {
    if (!(await this.#movedDirectly("write", offset, data))) await this.writeBytes(offset, data);
  }

  /** On false, the caller falls back to the page cache, which also reports an error such as a full disk. */
  async #movedDirectly(operation: "read" | "write", offset: number, bytes: Uint8Array): Promise<boolean> {
    const flags = constants.O_DIRECT | (this.#readOnly ? constants.O_RDONLY : constants.O_RDWR);
    const path = `/proc/self/fd/${this.#file.fd}`;
    this.#directFd ??= this.threads.run(() => openOnThread(path, flags)).catch(() => undefined);
    const fd = await this.#directFd;
    let count = -1;
    if (fd !== undefined) {
      const call = () => linuxCalls()!.uncachedLater(operation, { fd, isDirect: true }, offset, bytes);
      count = await (operation === "read" ? this.threads.bulk(call) : this.threads.write(call, "bulk"));
    }
    if (count === -1) this.#triesDirect = false;
    return count === bytes.length;
  }

  /** Tries to read or write without filling the page cache. On false, the caller falls back to normal I/O. */
  async #movedUncached(operation: "read" | "write", offset: number, bytes: Uint8Array): Promise<boolean> {
    const calls = this.#triesUncached ? linuxCalls() : undefined;
    if (calls === undefined) return false;
    const fd = operation === "read" ? await this.#readingFd() : this.#file.fd;
    const call = (): Promise<number> =>
      calls.uncachedLater(operation, { fd, isDirect: false }, offset, bytes);
    const count = await (operation === "read" ? this.threads.bulk(call) : this.threads.write(call, "bulk"));
    if (count === -1) this.#triesUncached = false;
    return count === bytes.length;
  }

  /** The kernel keeps one read-ahead state for each open file, which the guest's reads would upset. */
  async #readingFd(): Promise<number> {
    const { fd } = this.#file;
    // Ignore an error: the first descriptor is only slower.
    this.#secondFd ??= this.threads
      .run(() => openOnThread(`/proc/self/fd/${fd}`, "r"))
      .catch(() => undefined);
    return (await this.#secondFd) ?? fd;
  }

  async #readBulk(offset: number, target: Uint8Array): Promise<void> {
    if (await this.#movedUncached("read", offset, target)) return;
    const reader = this.#bulkReader();
    await (reader === undefined ? this.readBytes(offset, target, "bulk") : reader.read(offset, target));
  }

  async #writeBulk(offset: number, data: Uint8Array): Promise<void> {
    // Short ranges stay in the cache: the guest has probably just written them, and will use them again.
    if (data.length >= LONG_BYTES && (await this.#movedUncached("write", offset, data))) return;
    await this.#writeLater(offset, data, "bulk");
  }

  async #writeLater(offset: number, data: Uint8Array, purpose?: "bulk"): Promise<void> {
    try {
      for (let done = 0; done < data.length; ) {
        const call = () => writeOnThread(this.#file.fd, data, done, data.length - done, offset + done);
        done += (await this.threads.write(call, purpose)).bytesWritten;
      }
    } catch (error) {
      throw storageErrorOf(error, "write");
    }
  }

  /** Resolves when all operations that have begun so far have ended. */
  #settled(): Promise<unknown> {
    return Promise.allSettled([...this.#inFlight, this.#order.all()]);
  }

  async #close(): Promise<void> {
    await this.#settled();
    await this.#sync.idle();
    for (const fd of [await this.#secondFd, await this.#directFd, this.#file.fd]) {
      if (fd === undefined) continue;
      // NFS and devices write their cached data back when they are closed.
      if (this.threads.isExternal) await this.threads.run(() => closeOnThread(fd));
      else closeSync(fd);
    }
    this.#file.fd = -1;
  }

  async #drop(ranges: readonly ByteRange[]): Promise<void> {
    const calls = linuxCalls();
    if (calls === undefined) return;
    for (const range of ranges) {
      await this.threads.bulk(async () => {
        // Skip the remaining ranges once the store is closing, because a frozen guest may be waiting for `close`.
        if (this.#closing === undefined) await this.track(calls.dropCachedLater(this.#file.fd, range));
      });
    }
  }

  #bulkReader(): BulkReader | undefined {
    this.#bulk ??= { reader: BulkReader.of(this.#file, (ranges) => this.dropCached(ranges)) };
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
      await this.threads.run(() => fdatasyncLater(this.#file.fd));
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

  async #allocateLater(offset: number, length: number, modes: readonly number[]): Promise<boolean> {
    const calls = linuxCalls();
    if (calls === undefined || !this.#aligned(offset, length)) return false;
    for (const mode of modes) {
      if (this.#unsupported.has(mode)) continue;
      const errno = await this.threads.run(() =>
        calls.fallocateLater(this.#file.fd, { mode, offset, length }),
      );
      if (this.#judge(mode, errno)) return true;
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
}
