/** Finds out whether tests may cap threads on this machine. */

import { accessSync, constants, existsSync, readFileSync } from "node:fs";

export function mayCapThreads(): boolean {
  const [first, second] = ["/sys/fs/cgroup/cpu", "/sys/fs/cgroup"];
  const isFirst = existsSync(`${first}/cpu.cfs_quota_us`);
  try {
    accessSync(isFirst ? first : second, constants.W_OK);
    // Only the true root of version 2 lacks `cgroup.type`. A container's own root has processes, and so cannot delegate.
    const isRoot = !existsSync(`${second}/cgroup.type`);
    return isFirst || (isRoot && /\bcpu\b/.test(readFileSync(`${second}/cgroup.controllers`, "utf8")));
  } catch {
    return false;
  }
}
