/** The tmpfs folders for the sockets of helper processes that outlive the daemon. */

import { createHash } from "node:crypto";
import { lstatSync, mkdirSync, realpathSync } from "node:fs";
import { dirname, join } from "node:path";

/** Returns a helper process's socket folder. Each data folder has its own. */
export function runFolder(kind: "fuse" | "switch", dataDir: string): string {
  const uid = process.geteuid?.();
  const name = createHash("sha256").update(realpathSync(dataDir)).digest("hex").slice(0, 16);
  return join(uid === 0 ? "/run/sojourn" : `/dev/shm/sojourn-${uid}`, `${kind}-${name}`);
}

/** Creates the folder. Throws if another user could control the process through it. */
export function makeRunFolder(folder: string): void {
  mkdirSync(folder, { recursive: true, mode: 0o700 });
  for (const path of [dirname(folder), folder]) {
    const { uid, mode } = lstatSync(path);
    if (uid !== process.geteuid?.() || (mode & 0o022) !== 0)
      throw new Error(`another user can change ${path}`);
  }
}
