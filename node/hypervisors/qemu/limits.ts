/** Limits how much of the host's memory, and how many threads, a VM's QEMU may have. */

import { totalmem } from "node:os";
import { type Limits, limitProcess, offersLimits } from "../cgroup.ts";

/**
 * A QEMU may have at most this many threads. That is far more than a QEMU with 64 processors needs, including the
 * threads for its disks.
 */
const THREADS_MAX = 4096;

/**
 * QEMU may use as much memory as its guest has, plus half of the host's memory for itself and for the page cache of the
 * guest's disks. A QEMU that is not compromised needs a few hundred MiB for itself.
 */
function limitsFor(memoryBytes: number): Limits {
  return { "memory.max": String(memoryBytes + totalmem() / 2), "pids.max": String(THREADS_MAX) };
}

/** Sets the limits for a running QEMU. Does nothing if this host has no such limits. */
export async function limitQemu(
  pid: number,
  { id, memoryBytes }: { id: string; memoryBytes: number },
): Promise<void> {
  if (!canLimitQemu()) return;
  // Ignore the error: `sojourn doctor` names what is missing, and QEMU may have ended.
  await limitProcess(pid, { name: id, limits: limitsFor(memoryBytes) }).catch(() => undefined);
}

export function canLimitQemu(): boolean {
  return offersLimits(Object.keys(limitsFor(0)));
}
