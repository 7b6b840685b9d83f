/**
 * Finds the processes of a cluster by its folder, which only its control processes and guests have on their command
 * lines. Guests outlive their daemons on purpose, so they must be found and ended separately. A data process has no
 * arguments: it is found as a child of its control process.
 */

import { closeSync, openSync, readdirSync, readlinkSync, readSync } from "node:fs";
import { sep } from "node:path";

/** The unit of the kernel's CPU times, USER_HZ. It is the same on every machine. */
export const TICKS_PER_SECOND = 100;

const scratch = Buffer.alloc(16 << 10);

export function processesOf(folder: string): number[] {
  const prefix = folder + sep;
  return pids().filter(
    (pid) => pid !== process.pid && argumentsOf(pid).some((argument) => names(argument, prefix)),
  );
}

/**
 * True if the argument contains a path in the folder. The path may also be the value of an option such as
 * `fd=6,opaque=/tmp/…`.
 */
function names(argument: string, prefix: string): boolean {
  return argument.split(/,\w+=/).some((part) => part.startsWith(prefix));
}

/** Returns the ids of the child processes of `pid`. */
export function childrenOf(pid: number): number[] {
  return pids().filter((candidate) => parentOf(candidate) === pid);
}

/** True for a process that was started in a session of its own, so that it outlives its parent. */
export function isSessionLeader(pid: number): boolean {
  return Number(statOf(pid)?.[3]) === pid;
}

/** Returns the id of a process's group; undefined if the process no longer exists. */
export function groupOf(pid: number): number | undefined {
  const group = statOf(pid)?.[2];
  return group === undefined ? undefined : Number(group);
}

/** Returns the processes in `roots` that exist, with their children, their children's children, and so on. */
export function withDescendants(roots: readonly number[]): number[] {
  const children = Map.groupBy(pids(), parentOf);
  const found = new Set(roots.filter((pid) => statOf(pid) !== undefined));
  // The loop also visits what it adds to the set.
  for (const pid of found) for (const child of children.get(pid) ?? []) found.add(child);
  return [...found];
}

/** The kernel's account of a process, or of one of its threads. The times are user and system time together. */
export type CpuAccount = {
  parent: number;
  /** For a process, this includes its threads that have ended. */
  seconds: number;
  /** The time of the children that have ended and that the process has waited for. */
  endedChildrenSeconds: number;
};

/** Returns the CPU time of a process, or of its thread `tid`; undefined if that no longer exists. */
export function cpuAccountOf(pid: number, tid?: number): CpuAccount | undefined {
  const fields = statOf(pid, tid)?.map(Number);
  if (fields === undefined) return undefined;
  const [user, system, childrensUser, childrensSystem] = fields.slice(11, 15);
  return {
    parent: fields[1]!,
    seconds: (user! + system!) / TICKS_PER_SECOND,
    endedChildrenSeconds: (childrensUser! + childrensSystem!) / TICKS_PER_SECOND,
  };
}

/** Returns the ids of a process's threads; none if the process no longer exists. */
export function threadsOf(pid: number): number[] {
  try {
    return readdirSync(`/proc/${pid}/task`).map(Number);
  } catch {
    return [];
  }
}

/** Empty if the thread no longer exists. */
export function threadNameOf(pid: number, tid: number): string {
  return read(`/proc/${pid}/task/${tid}/comm`)?.trimEnd() ?? "";
}

/**
 * Whether the process runs. Returns false for a process that has ended, even if its parent has not collected it yet.
 */
export function isRunning(pid: number): boolean {
  const state = statOf(pid)?.[0];
  return state !== undefined && state !== "Z" && state !== "X";
}

/** Kills every process of the cluster, including those that are started meanwhile. Does not wait for their end. */
export function killProcessesOf(folder: string): void {
  // Search several times. A killed process may have started another one during the search, which the next search
  // finds.
  for (let left = 100; left > 0; left--) {
    const found = processesOf(folder);
    if (found.length === 0) return;
    for (const pid of found) killQuietly(pid);
  }
}

/** Returns the name of the mount namespace in which the process runs; undefined if the process has ended. */
export function mountNamespaceOf(pid: number): string | undefined {
  try {
    return readlinkSync(`/proc/${pid}/ns/mnt`);
  } catch {
    return undefined;
  }
}

/** Kills every process in a mount namespace that is not this process's, including those that are started meanwhile. */
export function killProcessesWithin(namespace: string): void {
  if (namespace === mountNamespaceOf(process.pid)) throw new Error("the whole machine would be killed");
  for (let left = 100; left > 0; left--) {
    const found = processesWithin(namespace);
    if (found.length === 0) return;
    for (const pid of found) killQuietly(pid);
  }
}

export function processesWithin(namespace: string): number[] {
  return pids().filter((pid) => mountNamespaceOf(pid) === namespace);
}

/** Kills the process and its group. Daemons and guests lead a group; a daemon's includes its data process. */
export function killQuietly(pid: number): void {
  for (const target of [-pid, pid]) {
    try {
      process.kill(target, "SIGKILL");
    } catch {
      // Ignore the error: the process is not the leader of a group, or has just ended.
    }
  }
}

function pids(): number[] {
  return readdirSync("/proc")
    .filter((name) => /^\d+$/.test(name))
    .map(Number);
}

/** Returns the process's command line. Empty for a process that has ended, and for threads of the kernel. */
export function argumentsOf(pid: number): string[] {
  return read(`/proc/${pid}/cmdline`)?.split("\0") ?? [];
}

function parentOf(pid: number): number | undefined {
  const parent = statOf(pid)?.[1];
  return parent === undefined ? undefined : Number(parent);
}

/**
 * Returns the fields of the process's `stat` file from the third on. The second field is the command in parentheses
 * and may contain any character.
 */
function statOf(pid: number, tid?: number): string[] | undefined {
  const stat = read(tid === undefined ? `/proc/${pid}/stat` : `/proc/${pid}/task/${tid}/stat`);
  return stat?.slice(stat.lastIndexOf(")") + 2).split(" ");
}

/** Reads a file of /proc. `readFileSync` would allocate 64 KiB for each, which disturbs a measurement. */
function read(path: string): string | undefined {
  let fd: number | undefined;
  try {
    fd = openSync(path, "r");
    let text = "";
    for (let count = readSync(fd, scratch); count > 0; count = readSync(fd, scratch))
      text += scratch.toString("latin1", 0, count);
    return text;
  } catch {
    return undefined;
  } finally {
    if (fd !== undefined) closeSync(fd);
  }
}
