/**
 * Shares Node's pool of threads among the host's file systems and devices. A call to a disk that hangs keeps its thread,
 * so each of them gets only a few threads, and the others stay free.
 *
 * The daemon's *home* is the file system with its journal. It cannot work without that anyway, so writes to the page
 * cache stay on the event loop there: a thread costs ten times as much. Everything else is *external*, and gets threads.
 */

import { fstatSync, statSync } from "node:fs";
import { Semaphore } from "../queues.ts";

/** Gives the data process a large pool. Each arena of `malloc` keeps freed memory, so the threads share one. */
export const DATA_THREADS_ENVIRONMENT = { UV_THREADPOOL_SIZE: "64", MALLOC_ARENA_MAX: "1" } as const;
/** The part of that pool that hanging-disks.ts may use. */
export const DATA_PROBE_THREADS = 16;
const HOME_THREADS = 12;
const EXTERNAL_THREADS = 6;
/** Bulk work gets only this many of them, so that a guest's reads and flushes do not queue behind it. */
const BULK_THREADS = 3;
/** While external disks have this many threads, each gets only one. All volumes of a drive hang together. */
const CROWDED_THREADS = 16;

type FileFacts = { dev: number | bigint; rdev: number | bigint; isBlockDevice(): boolean };

const disks = new Map<string, DiskThreads>();
let home: DiskThreads | undefined;
let externalThreads = 0;
let onFileSystem: ((device: number) => void) | undefined;

/** Without a home, as in a command, nothing is external, and only bulk work is limited. */
export function setHome(folder: string): void {
  home = threadsOf(statSync(folder));
}

/**
 * Calls `listener` when an external file system answers for the first time, and whenever a disk on it is opened: after an
 * unmount, its device number may be another file system's. Call this after `setHome`.
 */
export function onExternalFileSystem(listener: (device: number) => void): void {
  onFileSystem = listener;
}

export function hasHome(): boolean {
  return home !== undefined;
}

/** Returns the threads of a block device, or of a file's file system. */
export function threadsOf(file: FileFacts): DiskThreads {
  const key = file.isBlockDevice() ? `device ${file.rdev}` : `file system ${file.dev}`;
  if (!disks.has(key) && !file.isBlockDevice()) onFileSystem?.(Number(file.dev));
  const threads = disks.get(key) ?? new DiskThreads();
  disks.set(key, threads);
  return threads;
}

/** Like `threadsOf`. Call it right after opening the file, while the kernel still has its attributes. */
export function threadsOfOpen(fd: number): DiskThreads {
  const file = fstatSync(fd);
  const threads = threadsOf(file);
  if (threads.isExternal && !file.isBlockDevice()) onFileSystem?.(file.dev);
  return threads;
}

export class DiskThreads {
  readonly #bulk = new Semaphore(BULK_THREADS);
  readonly #waiting: (() => void)[] = [];
  /** The writes that have a thread, the oldest first. */
  readonly #writes = new Set<{ beganAtMs: number }>();
  #busy = 0;

  get isExternal(): boolean {
    return home !== undefined && home !== this;
  }

  /** How long the oldest write has waited. A frozen file system shows only here, because it answers reads. */
  get writeWaitMs(): number {
    const [oldest] = this.#writes;
    return oldest === undefined ? 0 : performance.now() - oldest.beganAtMs;
  }

  /** Runs a call that occupies one thread. It must not call `run` itself. */
  async run<Result>(call: () => Promise<Result>): Promise<Result> {
    if (this.#waiting.length === 0 && this.#hasRoom) this.#count(1);
    else await new Promise<void>((begin) => this.#waiting.push(begin));
    try {
      return await call();
    } finally {
      this.#count(-1);
      while (this.#waiting.length > 0 && this.#hasRoom) {
        this.#count(1);
        this.#waiting.shift()!();
      }
    }
  }

  bulk<Result>(call: () => Promise<Result>): Promise<Result> {
    return this.#bulk.run(() => this.run(call));
  }

  /** Like `run`, for a write to the page cache, which a sound disk takes at once. */
  write<Result>(call: () => Promise<Result>, purpose?: "bulk"): Promise<Result> {
    const timed = (): Promise<Result> => {
      const write = { beganAtMs: performance.now() };
      this.#writes.add(write);
      return call().finally(() => this.#writes.delete(write));
    };
    return purpose === "bulk" ? this.bulk(timed) : this.run(timed);
  }

  get #hasRoom(): boolean {
    if (!this.isExternal) return home === undefined || this.#busy < HOME_THREADS;
    return this.#busy < (externalThreads < CROWDED_THREADS ? EXTERNAL_THREADS : 1);
  }

  #count(change: number): void {
    this.#busy += change;
    if (this.isExternal) externalThreads += change;
  }
}
