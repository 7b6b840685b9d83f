/** Gives a host's daemon a boot id of its own, which changes when the host loses its power. That needs root. */

import { spawnSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { writeFileSync } from "node:fs";

const SCRIPT = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"';

export function newBootId(file: string): void {
  writeFileSync(file, `${randomUUID()}\n`);
}

/** Returns the words before a command line that make it read its boot id from `file`; none without the right to. */
export function withBootId(file: string): string[] {
  newBootId(file);
  const args = ["--mount", "sh", "-c", SCRIPT, file];
  return spawnSync("unshare", [...args, "true"]).status === 0 ? ["unshare", ...args] : [];
}
