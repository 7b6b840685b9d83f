/**
 * The messages between the data process and the fencing process: lines of JSON on a unix socket. A fencing process
 * outlives updates of the program, so these types may only get new fields.
 */

import { readFileSync } from "node:fs";
import { join } from "node:path";

/** How the fencing process finds a VM's guest, whichever process or domid it has at the moment. */
export type GuestPlace =
  /** `file` names the process and its start time, as `DomainFolder` writes them. */
  | { kind: "process"; file: string }
  /** `folder` has a file with the process id for each QEMU of libvirt. */
  | { kind: "libvirt"; folder: string; uuid: string }
  /** If `uuidFile` exists, it has another UUID under which Xen may have the VM. */
  | { kind: "xen"; uuid: string; uuidFile?: string; xl: string };

/** The deadline of one VM with failover, and how to find its guest. Times are those of `uptimeMs`. */
export type Deadline = {
  guest: GuestPlace;
  /** From this time on the fencing process ends every guest of the VM, unless `isStill`. */
  endAtMs: number;
  /** The guest is suspended or off. Before a guest runs, the data process clears this and waits for the answer. */
  isStill: boolean;
  /** The fencing process does not use these three fields. It only stores them for the next data process. */
  suspendAtMs: number;
  isHeld: boolean;
  startedAtMs: number;
};

/**
 * An order from the data process, which replaces all earlier orders. `wicks`: the deadlines, by VM. `watchdog`: a
 * device's path, or "xen".
 */
export type Order = { number: number; wicks: Record<string, Deadline>; watchdog?: string };

/**
 * The answer to order `number`, which is 0 if the fencing process reports unasked. `found`: the VMs that have a guest.
 * `endedAtMs`: when the fencing process last ended a VM's guest. `lacks`: the protections that the system has denied
 * it.
 */
export type Answer = {
  number: number;
  found: string[];
  endedAtMs: Record<string, number>;
  lacks: string[];
  watchdogProblem?: string;
};

/** What the fencing process keeps for its own next start. `xenTimer`: its timer in Xen's watchdog, or 0. */
export type Saved = { bootId: string; order: Order; endedAtMs: Record<string, number>; xenTimer: number };

export const SOCKET_NAME = "socket";
export const SAVED_NAME = "saved.json";

/** Reads what a fencing process has saved in `folder`. Times of an earlier boot mean nothing, so they are left out. */
export function readSaved(folder: string): Saved {
  const bootId = readBootId();
  try {
    const saved = JSON.parse(readFileSync(join(folder, SAVED_NAME), "utf8")) as Saved;
    if (saved.bootId === bootId) return saved;
  } catch {
    // No fencing process has run since the boot.
  }
  return { bootId, order: { number: 0, wicks: {} }, endedAtMs: {}, xenTimer: 0 };
}

export function readBootId(): string {
  return readFileSync("/proc/sys/kernel/random/boot_id", "latin1").trim();
}
