/**
 * Reads large parts of a guest's file or device, as a migration does, without slowing the host's guests:
 *
 * - The page cache stays as it was: what these reads bring into it is removed again.
 * - The event loop does not wait for the disk: what is not in the cache is read on a thread.
 *
 * The kernel reads ahead of the reader, so a page may be in the cache only because of that. Therefore the reader records
 * which pages are cached one window (8 MiB) ahead, where the kernel has not read yet:
 *
 *     │  done: pages that the reader loaded are removed  │  being read  │  cached pages recorded  │  unknown
 *
 * Several readers may read different parts at the same time. So the last windows are kept for a while.
 */

import { read } from "node:fs";
import { StorageError, storageErrorOf } from "../errors.ts";
import type { DiskThreads } from "../files/disk-threads.ts";
import { type LinuxCalls, linuxCalls } from "../files/linux.ts";
import type { Completion } from "./block-store.ts";
import { isForThread } from "./bulk-buffers.ts";

/**
 * After a read of at least this length, the pages that it loaded are removed from the page cache. Pages of shorter
 * reads stay: these are mostly blocks that the guest wrote during the migration, and may read again soon after the
 * handover.
 */
export const LONG_BYTES = 256 << 10;
/**
 * The size of a window: a part of the file whose cached pages are recorded together. Larger than the kernel's
 * read-ahead.
 */
const WINDOW_BYTES = 8 << 20;
/**
 * How many 8 MiB windows of page-cache state the reader remembers. Enough for a disk's concurrent reads: four for
 * digests, plus those of one message. Each read needs its own window and the next.
 */
const WINDOWS_KEPT = 16;
/** After this time without a long read, the pages that bulk reads have loaded are removed from the cache. */
const IDLE_MS = 500;
/**
 * The states of a page that was not cached before the bulk reads. `ABSENT`: not read yet. `BROUGHT`: a bulk read loaded
 * it.
 */
const ABSENT = 0;
const BROUGHT = 2;
/** Runs of adjacent pages shorter than this are left in the page cache, because removing a run costs a system call. */
const ROW_BYTES_MIN = 64 << 10;

type Range = { offset: number; length: number };
type Drop = (ranges: readonly Range[]) => Promise<void>;
type Window = { readonly pages: Uint8Array; reads: number; isLeaving: boolean };

/** An open file or device. `mayEndEarly`: what lies beyond the file's end reads as zeroes, and is no error. */
export type OpenFile = { fd: number; threads: DiskThreads; mayEndEarly?: boolean };

export class BulkReader {
  readonly #calls: LinuxCalls;
  readonly #file: OpenFile;
  readonly #drop: Drop;
  /** The windows around the last long reads, by number. Those that were used last are at the end. */
  readonly #windows = new Map<number, Window>();
  #idle: NodeJS.Timeout | undefined;

  private constructor(calls: LinuxCalls, file: OpenFile, drop: Drop) {
    this.#calls = calls;
    this.#file = file;
    this.#drop = drop;
  }

  /**
   * Returns a reader for an open file or device. `drop` must remove ranges from the page cache, unless the descriptor
   * is being closed.
   *
   * Returns undefined if the file does not support reads that use only the page cache, as on tmpfs, overlayfs and NFS.
   * The pages of such a file stay in the cache.
   */
  static of(file: OpenFile, drop: Drop): BulkReader | undefined {
    const calls = linuxCalls();
    // Test whether `readCached` works. Read one byte beyond the end, which loads nothing; a read of 0 bytes always
    // succeeds.
    const canRead = calls?.readCached(file.fd, Number.MAX_SAFE_INTEGER, new Uint8Array(1)) !== undefined;
    return calls !== undefined && canRead ? new BulkReader(calls, file, drop) : undefined;
  }

  read(offset: number, target: Uint8Array): Completion {
    const windows = target.length >= LONG_BYTES ? this.#lookAround(offset, target.length) : [];
    const count = isForThread(target) ? 0 : this.readCached(offset, target);
    if (count < target.length) return this.#readLater(offset + count, target.subarray(count), windows);
    if (windows.length > 0) this.#leaveOld();
  }

  /** Fills `target` as far as the page cache has the data, and returns the number of bytes. */
  readCached(offset: number, target: Uint8Array): number {
    // After a miss the kernel begins to load the range. That may wait for a file system's tables, or for a full queue.
    if (this.#file.threads.isExternal && !this.isCached(offset, target.length)) return 0;
    return this.#calls.readCached(this.#file.fd, offset, target) ?? 0;
  }

  /** Whether the whole range is in the page cache. Also true if the kernel cannot tell. */
  isCached(offset: number, length: number): boolean {
    const skipped = offset % this.#calls.pageBytes;
    const range = { offset: offset - skipped, length: length + skipped };
    return this.#calls.cachedPages(this.#file.fd, range)?.includes(ABSENT) !== true;
  }

  async #readLater(offset: number, target: Uint8Array, windows: readonly Window[]): Promise<void> {
    for (const window of windows) window.reads++;
    try {
      await readFullyLater(this.#file, offset, target, "bulk");
    } finally {
      for (const window of windows) window.reads--;
      if (windows.length > 0) this.#leaveOld();
    }
  }

  /**
   * Call this before a read. Records which pages are cached already, in each window (8 MiB) that the read touches and
   * in the following one. Returns these windows.
   */
  #lookAround(offset: number, length: number): Window[] {
    const { pageBytes } = this.#calls;
    const end = offset + length;
    const windows: Window[] = [];
    for (let number = Math.floor(offset / WINDOW_BYTES); number <= Math.ceil(end / WINDOW_BYTES); number++) {
      const start = number * WINDOW_BYTES;
      const known = this.#windows.get(number);
      const pages =
        known?.pages ?? this.#calls.cachedPages(this.#file.fd, { offset: start, length: WINDOW_BYTES });
      if (pages === undefined) continue;
      // If `#leave` is dropping this window's pages, make a new entry, because `#leave` will delete the old one.
      const window = known?.isLeaving === false ? known : { pages, reads: 0, isLeaving: false };
      this.#windows.delete(number);
      this.#windows.set(number, window);
      windows.push(window);
      const to = Math.min((end - start) / pageBytes, pages.length);
      for (let page = Math.max(0, Math.floor((offset - start) / pageBytes)); page < to; page++)
        if (pages[page] === ABSENT) pages[page] = BROUGHT;
    }
    return windows;
  }

  /** Evicts the pages that bulk reads cached, in windows that were fully read or not used lately. */
  #leaveOld(): void {
    this.#idle ??= setTimeout(() => this.#leave(() => true), IDLE_MS).unref();
    this.#idle.refresh();
    let newer = this.#windows.size;
    this.#leave(({ pages }) => newer-- > WINDOWS_KEPT || !pages.includes(ABSENT));
  }

  /** Evicts the pages that bulk reads cached, in each idle window that `isLeft` selects. */
  #leave(isLeft: (window: Window) => boolean): void {
    for (const [number, window] of this.#windows) {
      if (!isLeft(window) || window.reads > 0 || window.isLeaving) continue;
      window.isLeaving = true;
      void this.#drop(this.#rowsOf(number, window)).then(() => {
        if (this.#windows.get(number) === window) this.#windows.delete(number);
      });
    }
  }

  /** Returns the runs of adjacent pages that bulk reads have loaded. */
  #rowsOf(number: number, { pages }: Window): Range[] {
    const { pageBytes } = this.#calls;
    const rows: Range[] = [];
    for (let from = pages.indexOf(BROUGHT); from !== -1; ) {
      let to = from;
      while (pages[to] === BROUGHT) to++;
      const length = (to - from) * pageBytes;
      if (length >= ROW_BYTES_MIN) rows.push({ offset: number * WINDOW_BYTES + from * pageBytes, length });
      from = pages.indexOf(BROUGHT, to);
    }
    return rows;
  }
}

/** Fills `target` on a thread. */
export async function readFullyLater(
  { fd, threads, mayEndEarly }: OpenFile,
  offset: number,
  target: Uint8Array,
  purpose?: "bulk",
): Promise<void> {
  for (let done = 0; done < target.length; ) {
    const rest = target.subarray(done);
    const call = (): Promise<number> => readOnThread(fd, offset + done, rest);
    const count = await (purpose === "bulk" ? threads.bulk(call) : threads.run(call));
    if (count === 0 && mayEndEarly) return void rest.fill(0);
    if (count === 0)
      throw new StorageError({ code: "STORAGE_IO", operation: "read", reason: "the file was truncated" });
    done += count;
  }
}

function readOnThread(fd: number, offset: number, target: Uint8Array): Promise<number> {
  return new Promise((resolve, reject) => {
    read(fd, target, 0, target.length, offset, (error, count) => {
      if (error === null) resolve(count);
      else reject(storageErrorOf(error, "read"));
    });
  });
}
