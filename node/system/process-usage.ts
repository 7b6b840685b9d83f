/** Measures how much memory and CPU time a process of the daemon uses. Each of the two processes measures itself. */

import { monitorEventLoopDelay } from "node:perf_hooks";

export type ProcessUsage = {
  residentBytes: number;
  cpuSeconds: number;
  /** How late the event loop was, as the 99th percentile since the last call. Absent in the first result. */
  eventLoopDelaySeconds?: number;
};

/**
 * Sampling interval for the event loop delay. It is long, because each sample wakes the process. It still catches
 * delays that would make a probe fail.
 */
const DELAY_RESOLUTION_MS = 100;

let delay: ReturnType<typeof monitorEventLoopDelay> | undefined;

/**
 * Returns what this process uses. The delay of the event loop is measured only from the first call on, so that a
 * daemon without monitoring does not wake up for it.
 */
export function processUsage(): ProcessUsage {
  const { user, system } = process.cpuUsage();
  const usage = { residentBytes: process.memoryUsage.rss(), cpuSeconds: (user + system) / 1e6 };
  if (delay === undefined) {
    delay = monitorEventLoopDelay({ resolution: DELAY_RESOLUTION_MS });
    delay.enable();
    return usage;
  }
  // The histogram contains the whole time between two measurements. Subtract the planned time, so that only the delay
  // is left.
  const eventLoopDelaySeconds = Math.max(0, delay.percentile(99) / 1e9 - DELAY_RESOLUTION_MS / 1000);
  delay.reset();
  return { ...usage, eventLoopDelaySeconds };
}
