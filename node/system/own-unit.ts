/** Finds out how the daemon was started. */

import { readFileSync } from "node:fs";

/** Whether this process belongs to the systemd unit `sojourn.service`. */
export function isService(): boolean {
  return /\/sojourn\.service$/m.test(readFileSync("/proc/self/cgroup", "utf8"));
}
