/** Finds file systems with too little space: for the journal, or for thinly provisioned virtual disks. */

import { stat, statfs } from "node:fs/promises";
import { unlessHanging } from "./hanging-disks.ts";
import { spaceOfFile } from "./path-size.ts";

/** Least free space for the journal. With less, it may soon be unable to write. */
const JOURNAL_BYTES_MIN = 64 << 20;
/**
 * Least free space for files of virtual disks. With less, a guest that writes to new blocks soon fills the file system.
 */
const VBDS_BYTES_MIN = 1 << 30;

export type Shortage = {
  /** A path on the file system that has too little space. */
  path: string;
  freeBytes: number;
  /**
   * Space that thin disks on this file system may still need. Undefined if it is the journal that is short of space.
   */
  growthBytes?: number;
};

/**
 * Returns the file systems that have too little space. `vbds` are files of virtual disks; devices are left out, because
 * their space is allocated. Paths that cannot be read are skipped.
 */
export async function shortagesOf({
  journal,
  vbds,
}: {
  journal: string;
  vbds: readonly string[];
}): Promise<Shortage[]> {
  const shortages: Shortage[] = [];
  const journalFree = await freeBytesAt(journal);
  if (journalFree < JOURNAL_BYTES_MIN) shortages.push({ path: journal, freeBytes: journalFree });
  const growing = new Map<number, { path: string; growthBytes: number }>();
  for (const path of vbds) {
    // This is only for a warning, which one unreadable disk must not hide.
    const found = await unlessHanging(path, () => stat(path)).catch(() => undefined);
    if (found === undefined || !found.isFile()) continue;
    const { growthBytes = 0 } = growing.get(found.dev) ?? {};
    const thinBytes = Math.max(0, found.size - spaceOfFile(found));
    growing.set(found.dev, { path, growthBytes: growthBytes + thinBytes });
  }
  for (const { path, growthBytes } of growing.values()) {
    const freeBytes = await freeBytesAt(path);
    if (freeBytes < VBDS_BYTES_MIN && growthBytes > freeBytes)
      shortages.push({ path, freeBytes, growthBytes });
  }
  return shortages;
}

async function freeBytesAt(path: string): Promise<number> {
  // Unknown space is no shortage.
  const found = await unlessHanging(path, () => statfs(path)).catch(() => undefined);
  return found === undefined ? Infinity : found.bavail * found.bsize;
}
