/**
 * The leases that the control process has got while the data process was blocked on a disk, and could not pass them on.
 * They are in a file in the fencing process's folder, which is on a tmpfs. An extension keeps a running guest from being
 * suspended or ended. It never lets a guest start or resume.
 */

import { readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Deadline, readBootId } from "./orders.ts";

/** By VM. A fencing process outlives updates of the program, so this type may only get new fields. */
export type Extensions = Record<string, Pick<Deadline, "suspendAtMs" | "endAtMs">>;

type Stored = { bootId: string; leases: Extensions };

const FILE_NAME = "extensions.json";

/** Never throws. Times of an earlier boot mean nothing, so they are left out. */
export function readExtensions(folder: string): Extensions {
  try {
    const { bootId, leases } = JSON.parse(readFileSync(join(folder, FILE_NAME), "utf8")) as Stored;
    return bootId === readBootId() ? { ...leases } : {};
  } catch {
    // There is seldom such a file.
    return {};
  }
}

/** Replaces all extensions. */
export function writeExtensions(folder: string, leases: Extensions): void {
  const path = join(folder, FILE_NAME);
  if (Object.keys(leases).length === 0) {
    rmSync(path, { force: true });
    return;
  }
  writeFileSync(`${path}.new`, JSON.stringify({ bootId: readBootId(), leases } satisfies Stored));
  renameSync(`${path}.new`, path);
}
