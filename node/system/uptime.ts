/** The clock by which leases expire. */

import { readFileSync } from "node:fs";

/**
 * Milliseconds since the host has booted, in steps of ten. All processes of a host read the same value. It never jumps, and
 * it counts the time in which the machine sleeps.
 */
export function uptimeMs(): number {
  return Math.round(Number.parseFloat(readFileSync("/proc/uptime", "latin1")) * 1000);
}
