import { spawnSync } from "node:child_process";

/** Tells whether this machine has the program. A test that needs it is skipped where it is missing. */
export function isInstalled(program: string): boolean {
  return spawnSync("sh", ["-c", 'command -v -- "$1"', "sh", program], { stdio: "ignore" }).status === 0;
}
