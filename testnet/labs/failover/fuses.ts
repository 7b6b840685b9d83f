/** Finds and ends the fuse of a host that a test has started. */

import { existsSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { fencingFolder } from "../../../node/data/leases/fencing-launch.ts";
import { switchFolder } from "../../../node/switch/switch-folder.ts";
import { startTimeOf } from "../../../node/system/process-start.ts";
import { until } from "../../harness/waiting.ts";

/** Returns the process ids of the fuses that have this folder as their argument. */
export function fusesOf(folder: string): number[] {
  const isFuse = (pid: string): boolean => {
    try {
      const words = readFileSync(`/proc/${pid}/cmdline`, "latin1").split("\0");
      return words.at(-3) === folder && /\/fuse\.[jt]s$/.test(words.at(-4) ?? "");
    } catch {
      return false;
    }
  };
  return readdirSync("/proc")
    .filter((name) => /^\d+$/.test(name) && isFuse(name))
    .map(Number);
}

/** Ends the fuse, and removes its deadlines, as a power cut does. */
export async function removeFuse(folder: string): Promise<void> {
  for (const pid of fusesOf(folder)) {
    try {
      process.kill(pid, "SIGKILL");
    } catch {
      // It has just ended by itself.
    }
    await until("the fencing process's end", () => (startTimeOf(pid) === undefined ? true : undefined));
  }
  rmSync(folder, { recursive: true, force: true });
}

/** Removes what a host's ended fuse and switch process have left outside its data folder. */
export function removeDeadlines(dataDir: string): void {
  if (!existsSync(dataDir)) return;
  for (const folder of [fencingFolder(dataDir), switchFolder(dataDir)])
    rmSync(folder, { recursive: true, force: true });
}
