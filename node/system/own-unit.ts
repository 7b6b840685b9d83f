/** Finds out how the daemon was started. */

import { readFileSync } from "node:fs";

/** The systemd unit that holds the HTTP port while the daemon is down. */
export const PORT_UNIT = "sojourn-port.service";

/** Whether this process belongs to the systemd unit `sojourn.service`. */
export function isService(): boolean {
  return /\/sojourn\.service$/m.test(readFileSync("/proc/self/cgroup", "utf8"));
}
