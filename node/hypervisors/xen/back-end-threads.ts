/**
 * Gives the threads that serve our VMs' virtual disks priority over other threads of dom0. Linux serves each disk by a
 * thread named DOMID.VDEV-RING. If the disk is a file, another thread writes to it. If dom0 has only one processor for
 * both, Linux lets the second interrupt the first again and again. This made guests with 16 concurrent writes 6 to 10 %
 * slower.
 */

import { readdirSync, readFileSync } from "node:fs";
import { setPriority } from "node:os";

/**
 * The priority of the threads that serve disks. If there is not enough processor time for all threads, these get about
 * three times as much as others.
 */
const NICENESS = -5;
/** Checks regularly, because each boot or migration of a guest starts new threads. */
const POLL_EVERY_MS = 30_000;

/**
 * Checks regularly for new threads of our VMs, and gives them priority. `domids` returns the ids of our VMs at that
 * moment. Returns a function that stops the checks.
 */
export function preferBackEnds(domids: () => Promise<readonly number[]>): () => void {
  // Ignore an error: the next check tries again.
  const look = (): void => void domids().then(preferThreadsOf, () => undefined);
  const timer = setInterval(look, POLL_EVERY_MS);
  timer.unref();
  return () => clearInterval(timer);
}

export function preferThreadsOf(domids: readonly number[]): void {
  if (domids.length === 0) return;
  const isOurs = new RegExp(`^(${domids.join("|")})\\..+-\\d+\\n$`);
  for (const pid of readdirSync("/proc").map(Number)) {
    if (Number.isNaN(pid)) continue;
    try {
      if (isOurs.test(readFileSync(`/proc/${pid}/comm`, "latin1"))) setPriority(pid, NICENESS);
    } catch {
      // The process has ended meanwhile.
    }
  }
}
