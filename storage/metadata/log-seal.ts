/**
 * Notes the size and checksum of LevelDB's write-ahead logs when the database is closed. LevelDB takes a log that ends
 * early, or in zeroes, for one that a crash has torn, and drops its last records without a word. A sealed log was complete.
 */

import { open, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { crc32 } from "node:zlib";

const SEAL = "SEAL";
const LINE = /^(\d+\.log) (\d+) (\d+)\n/gm;

/** Call this after the last write. Never rejects: a database without a seal opens as after a crash. */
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

/** Returns how many bytes the sealed logs had that are damaged now. Call this before the database is opened. */
export async function damagedLogBytes(folder: string): Promise<number> {
  const text = await readFile(join(folder, SEAL), "latin1").catch(() => "");
  let damaged = 0;
  for (const [, name, size, sum] of text.matchAll(LINE)) {
    // Skip a log that is gone: an earlier version may have replaced it without updating the seal.
    const bytes = await readFile(join(folder, name!)).catch(() => undefined);
    if (bytes !== undefined && crc32(bytes.subarray(0, Number(size))) !== Number(sum))
      damaged += Number(size);
  }
  return damaged;
}

export function removeSeal(folder: string): Promise<void> {
  return rm(join(folder, SEAL), { force: true });
}
