/**
 * Records the size and checksum of LevelDB's write-ahead logs at a clean close (the "seal"). Without that, LevelDB
 * would mistake a truncated or zeroed log for a crash, and silently drop its last records.
 */

import { open, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { crc32 } from "node:zlib";
import { unlessMissing } from "../files/missing.ts";

const SEAL = "SEAL";
const LINE = /^(\d+\.log) (\d+) (\d+)\n/gm;

/** Records the logs' checksums after the last write. Never rejects: without them, the next open assumes a crash. */
export async function sealLogs(folder: string): Promise<void> {
  try {
    let text = "";
    for (const name of (await readdir(folder)).filter((each) => /^\d+\.log$/.test(each))) {
      const file = await open(join(folder, name));
      try {
        await file.datasync();
        const bytes = await file.readFile();
        text += `${name} ${bytes.length} ${crc32(bytes)}\n`;
      } finally {
        await file.close();
      }
    }
    await writeFile(join(folder, SEAL), text, { mode: 0o600 });
  } catch {
    // The disk is full, or the folder is gone.
  }
}

/**
 * Returns the original size of the logs damaged since the last close. Call this before opening the database. Rejects if
 * the seal or a log cannot be read.
 */
export async function damagedLogBytes(folder: string): Promise<number> {
  const text = (await readFile(join(folder, SEAL), "latin1").catch(unlessMissing)) ?? "";
  let damaged = 0;
  for (const [, name, size, sum] of text.matchAll(LINE)) {
    // Skip a log that is gone: an earlier version may have replaced it without updating the seal.
    const bytes = await readFile(join(folder, name!)).catch(unlessMissing);
    if (bytes !== undefined && crc32(bytes.subarray(0, Number(size))) !== Number(sum))
      damaged += Number(size);
  }
  return damaged;
}

export function removeSeal(folder: string): Promise<void> {
  return rm(join(folder, SEAL), { force: true });
}
