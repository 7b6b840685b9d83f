/** Checks that an existing file is safe to write: it belongs to this user and has no other hard links. */

import { randomUUID } from "node:crypto";
import type { Stats } from "node:fs";
import { open, rm } from "node:fs/promises";
import { dirname, join } from "node:path";

/** Returns why this process should not write to the file at `path`; undefined if the file is its own. */
export async function whyNotOwn(path: string, { nlink, uid }: Stats): Promise<string | undefined> {
  if (nlink > 1) return "it has another name too (a hard link), and would change there as well";
  if (uid === process.geteuid?.() || uid === (await ownerOfNewFiles(dirname(path)))) return undefined;
  return `it belongs to another user (${uid}), who could read what is written to it`;
}

/** Returns the owner that new files get here. FAT, exFAT and some network file systems give all files one owner. */
async function ownerOfNewFiles(folder: string): Promise<number | undefined> {
  const path = join(folder, `.sojourn-${randomUUID()}`);
  // In a folder that takes no new files, the owner stays unknown.
  const probe = await open(path, "wx", 0o600).catch(() => undefined);
  if (probe === undefined) return undefined;
  try {
    return (await probe.stat()).uid;
  } finally {
    await probe.close();
    await rm(path, { force: true });
  }
}
