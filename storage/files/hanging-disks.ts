/**
 * Finds out whether an external disk (disk-threads.ts) hangs, without hanging too. No call to such a disk can be
 * cancelled. So a thread asks, the caller stops waiting after a while, and no further call follows until that one ends.
 */

import { type BigIntStats, constants, statSync } from "node:fs";
import { open, stat, statfs } from "node:fs/promises";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { Semaphore } from "../queues.ts";
import { alignedBuffer } from "./aligned-buffer.ts";
import { type DiskThreads, setHome, threadsOf } from "./disk-threads.ts";
import { FirstQuestions } from "./first-questions.ts";

/** A disk counts as hanging when a call has waited this long. */
const HANGS_AFTER_MS = 3_000;
/** Waits are counted in ticks, so that a pause of this process is not blamed on a disk. */
const TICK_MS = 100;
/** The state of each path when it last answered. */
const lastStats = new Map<string, BigIntStats>();
/** The calls in progress: by their disk, or by their path if that has never answered. */
const calls = new Map<DiskThreads | string, Set<Call>>();
let watch: { threads: Semaphore; first: FirstQuestions; patienceMs: number } | undefined;
let endedCalls = 0;

/** Call this when a process of the daemon starts. Without it, no disk counts as hanging, and callers just wait. */
export function watchDisks(options: { home: string; threads: number; patienceMs?: number }): void {
  setHome(options.home);
  const { threads, patienceMs = HANGS_AFTER_MS } = options;
  watch = { threads: new Semaphore(threads), first: new FirstQuestions(Math.ceil(threads / 4)), patienceMs };
}

/**
 * `reads`: also read a block, which finds a failed drive, but wakes one that sleeps. `patience` multiplies the time that
 * the disk gets.
 */
export type ProbeOptions = { reads?: boolean; patience?: number };

/** Whether the file, device or folder does not answer. An error is an answer. Never rejects. */
export async function hangs(
  path: string,
  { reads = false, patience = 1 }: ProbeOptions = {},
): Promise<boolean> {
  if (watch === undefined) return false;
  const withinMs = watch.patienceMs * patience;
  if (!lastStats.has(path) && !(await statCall(path).ends(withinMs))) return true;
  const disk = diskOf(path);
  if (!disk?.isExternal) return false;
  if (isOverdue(disk, withinMs)) return true;
  // A network file system answers `stat` from its cache, but asks its server for `statfs`.
  const probe = reads
    ? sharedCall(disk, "read", () => statfs(path).then(() => readPastCache(path)))
    : sharedCall(disk, "statfs", () => statfs(path));
  return !(await probe.ends(withinMs));
}

/** Waits for as long as one of the paths hangs. Call it before synchronous calls in the middle of long work. */
export async function untilAnswering(paths: readonly string[]): Promise<void> {
  for (const path of paths) await hangs(path, { patience: Infinity });
}

/** Returns the state of an external path at its last `statOrLast`, without a system call; undefined for other paths. */
export function lastExternalStat(path: string): BigIntStats | undefined {
  return diskOf(path)?.isExternal ? lastStats.get(path) : undefined;
}

/** Returns those of the files that hang. */
export async function hangingAmong<File extends { path: string }>(
  files: readonly File[],
  options?: ProbeOptions,
): Promise<File[]> {
  const found = await Promise.all(files.map(({ path }) => hangs(path, options)));
  return files.filter((_, index) => found[index]);
}

/** Runs `look`, which reads from `path` with one asynchronous call at a time. Returns undefined if the disk hangs. */
export async function unlessHanging<Result>(
  path: string,
  look: () => Promise<Result>,
): Promise<Result | undefined> {
  if (await hangs(path)) return undefined;
  const disk = diskOf(path);
  if (watch === undefined || !disk?.isExternal) return look();
  const call = new Call(disk, "look", look);
  return (await call.ends(watch.patienceMs)) ? call.result : undefined;
}

/**
 * Like `stat`, but returns the last known state of a path that hangs. Waits if there is none, because callers use this
 * to rule out that two paths lead to one file.
 */
export async function statOrLast(path: string): Promise<BigIntStats> {
  if (watch === undefined) return statSync(path, { bigint: true });
  if (diskOf(path)?.isExternal === false) return noted(path, statSync(path, { bigint: true }));
  const last = lastStats.get(path);
  if (last !== undefined && (await hangs(path))) return last;
  const call = statCall(path);
  return last === undefined || (await call.ends(watch.patienceMs)) ? call.result : last;
}

/**
 * Like `statOrLast`, but a path that has hung since this process first asked gets the answer of `cachedStat`. The kernel
 * still knows a file that a guest has open. Waits only if that call does too.
 */
export async function statOrCached<Cached>(
  path: string,
  cachedStat: (path: string) => Promise<Cached>,
): Promise<BigIntStats | Cached> {
  // Look again after `hangs`: it notes the state if `stat` still answers.
  const isUnknown = !lastStats.has(path) && (await hangs(path)) && !lastStats.has(path);
  return isUnknown ? sharedCall(path, "cached", () => cachedStat(path)).result : statOrLast(path);
}

/** Returns the paths that lead to something, and those that are not known to be gone: they hang, or are forbidden. */
export async function presentAmong(paths: readonly string[]): Promise<string[]> {
  const isPresent = async (path: string): Promise<boolean> =>
    (await hangs(path)) ||
    statOrLast(path).then(
      () => true,
      ({ code }: NodeJS.ErrnoException) => code === "EACCES",
    );
  const found = await Promise.all(paths.map(isPresent));
  return paths.filter((_, index) => found[index]);
}

/** Reads the first block from the disk itself. Rejects where there is no direct I/O. */
export async function readPastCache(path: string): Promise<void> {
  // Without O_NONBLOCK, a pipe of this name would never open.
  const file = await open(path, constants.O_RDONLY | constants.O_DIRECT | constants.O_NONBLOCK);
  try {
    await file.read(alignedBuffer(BLOCK_SIZE_BYTES), { position: 0 });
  } finally {
    await file.close();
  }
}

function diskOf(path: string): DiskThreads | undefined {
  const last = lastStats.get(path);
  return last && threadsOf(last);
}

function noted(path: string, stats: BigIntStats): BigIntStats {
  lastStats.set(path, stats);
  return stats;
}

/** Whether a thread waits for the path's disk. If others keep all threads, `hangs` is true without that. */
export function isAsked(path: string): boolean {
  return [...(calls.get(diskOf(path) ?? path) ?? [])].some(({ hasThread }) => hasThread);
}

function isOverdue(disk: DiskThreads, withinMs: number): boolean {
  const [oldest] = calls.get(disk) ?? [];
  return Math.max(disk.writeWaitMs, oldest?.waitedMs ?? 0) >= withinMs;
}

function statCall(path: string): Call<BigIntStats> {
  return sharedCall(path, "stat", async () => {
    try {
      return noted(path, await stat(path, { bigint: true }));
    } catch (error) {
      lastStats.delete(path);
      throw error;
    }
  });
}

/** Joins the call of this kind that is in progress, or begins one. */
function sharedCall<Result>(
  key: DiskThreads | string,
  kind: string,
  work: () => Promise<Result>,
): Call<Result> {
  const begun = calls
    .get(key)
    ?.values()
    .find((call) => call.kind === kind);
  return (begun as Call<Result> | undefined) ?? new Call(key, kind, work);
}

class Call<Result = unknown> {
  readonly kind: string;
  readonly result: Promise<Result>;
  waitedMs = 0;
  hasThread = false;
  #hasEnded = false;
  /** Resolves at the next tick, or when the call ends. */
  #change = Promise.withResolvers<void>();

  constructor(key: DiskThreads | string, kind: string, work: () => Promise<Result>) {
    this.kind = kind;
    const siblings = calls.get(key) ?? new Set();
    calls.set(key, siblings.add(this));
    let endedBefore = endedCalls;
    const ticks = setInterval(() => {
      // The wait in a queue that moves says nothing about this disk.
      if (this.hasThread || endedCalls === endedBefore) this.waitedMs += TICK_MS;
      endedBefore = endedCalls;
      this.#change.resolve();
      this.#change = Promise.withResolvers();
    }, TICK_MS).unref();
    const { threads, first } = watch!;
    const run = (): Promise<Result> =>
      threads.run(() => {
        this.hasThread = true;
        return work();
      });
    this.result =
      kind === "stat" && typeof key === "string" && !lastStats.has(key) ? first.run(key, run) : run();
    const end = (): void => {
      clearInterval(ticks);
      endedCalls++;
      siblings.delete(this);
      if (siblings.size === 0) calls.delete(key);
      this.#hasEnded = true;
      this.#change.resolve();
    };
    this.result.then(end, end);
  }

  /** Resolves with false when the call has waited this long, counted from its start. */
  async ends(withinMs: number): Promise<boolean> {
    while (!this.#hasEnded && this.waitedMs < withinMs) await this.#change.promise;
    return this.#hasEnded;
  }
}
