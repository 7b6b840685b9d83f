import { readFileSync } from "node:fs";

/**
 * Returns an id that the kernel chooses anew at each boot. If it differs from a stored one, the host was rebooted
 * since, and the contents of the page cache and of the kernel's counters are lost. If not, only the daemon was
 * restarted, and they are still there.
 */
export function currentBootId(): string {
  return readFileSync("/proc/sys/kernel/random/boot_id", "utf8").trim();
}
