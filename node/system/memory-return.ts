/**
 * Gives memory back to the system when the process has been busy and is idle again. A daemon is idle most of the
 * time, and would keep two kinds of memory that it does not need:
 *
 * - Pages of Node's executable that were needed only at the start, mostly for compiling. They count as resident until
 *   the system has little memory left (measured: 40 of 85 MiB in each process). They are removed from this process
 *   only. They stay in the system's page cache, and are mapped again when needed.
 * - Memory that malloc keeps after it was freed, in a separate area for each thread.
 *
 * While the process is busy, malloc should keep that memory: see `keepFreedBuffers`.
 */

import { readFileSync, readlinkSync } from "node:fs";
import { systemCalls } from "./libc.ts";

const MADV_DONTNEED = 4;
const M_TRIM_THRESHOLD = -1;
const M_MMAP_THRESHOLD = -3;

/** How much free memory malloc may keep at the end of its area. A migration's buffers need about as much. */
const KEPT_BYTES = 64 << 20;
/** malloc returns a buffer larger than this to the system when it is freed. `M_MMAP_THRESHOLD` accepts no higher value. */
const BUFFER_BYTES_MAX = 32 << 20;

/** How often the process checks its own CPU time. */
const POLL_EVERY_MS = 10_000;
/** The process counts as idle if it has used less CPU time than this since the last check. This is 5 % of a core. */
const QUIET_CPU_MS = 500;

/**
 * From now on, gives memory back to the system whenever this process has become idle. Does not keep the process
 * alive. Does nothing if the C library cannot be called.
 */
export function returnMemoryAtRest(): void {
  let wasBusy = true;
  let seenMs = cpuTimeMs();
  const timer = setInterval(() => {
    const cpuMs = cpuTimeMs();
    const isQuiet = cpuMs - seenMs <= QUIET_CPU_MS;
    seenMs = cpuMs;
    if (isQuiet && wasBusy) returnMemory();
    wasBusy = !isQuiet;
  }, POLL_EVERY_MS);
  timer.unref();
}

/**
 * Lets malloc keep the memory of freed buffers for the next ones. With malloc's defaults, it returns most of them to the
 * system at once, and each new buffer costs 256 page faults for a MiB. `returnMemory` also frees what is kept.
 */
export function keepFreedBuffers(): void {
  const calls = memoryCalls();
  calls?.option(M_TRIM_THRESHOLD, KEPT_BYTES);
  // Setting the trim threshold stops malloc from raising this threshold by itself, so set it too.
  calls?.option(M_MMAP_THRESHOLD, BUFFER_BYTES_MAX);
}

/**
 * Returns free memory to the system. Takes a few milliseconds, and costs about as much again later, when needed pages
 * are faulted back in.
 */
export function returnMemory(): void {
  const calls = memoryCalls();
  if (calls === undefined) return;
  calls.trim(0);
  for (const { start, size } of executablePages(readFileSync("/proc/self/smaps", "latin1"))) {
    calls.advise(start, size, MADV_DONTNEED);
  }
}

type Mapping = { start: number; size: number };

/**
 * Finds the parts of the executable that can be removed from memory and read again: those that are mapped read-only
 * and have no written page. Written pages, such as the linker's relocations or a debugger's breakpoints, would be
 * lost.
 */
function executablePages(smaps: string): Mapping[] {
  const executable = readlinkSync("/proc/self/exe");
  const found: Mapping[] = [];
  let current: Mapping | undefined;
  for (const line of smaps.split("\n")) {
    const head = /^([0-9a-f]+)-([0-9a-f]+) r-[-x]p \S+ \S+ \d+ +(.*)$/.exec(line);
    if (head !== null) {
      const [, start = "", end = "", path] = head;
      const from = Number.parseInt(start, 16);
      current = path === executable ? { start: from, size: Number.parseInt(end, 16) - from } : undefined;
    } else if (/^[0-9a-f]+-/.test(line)) {
      current = undefined;
    } else if (current !== undefined && /^Anonymous: +0 kB$/.test(line)) {
      found.push(current);
    }
  }
  return found;
}

function cpuTimeMs(): number {
  const { user, system } = process.cpuUsage();
  return (user + system) / 1000;
}

type MemoryCalls = {
  /** The results of all functions are ignored: if one fails, memory stays as it is. */
  trim(pad: number): number;
  option(name: number, value: number): number;
  advise(start: number, size: number, advice: number): number;
};

const memoryCalls = systemCalls<MemoryCalls>((libc) => ({
  trim: libc.func("int malloc_trim(size_t pad)"),
  option: libc.func("int mallopt(int param, int value)"),
  advise: libc.func("int madvise(uintptr_t addr, size_t length, int advice)"),
}));
