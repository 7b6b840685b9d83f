/**
 * Keeps the logs in the VMs' folders short, because a guest could fill the disk by writing to its console. The last
 * MiBs of each log are kept, in two files. The log itself is emptied and not replaced, because the guest's process has
 * it open. Bytes that arrive at that moment may be lost.
 */

import { type FileHandle, open, readdir, rm } from "node:fs/promises";
import { join } from "node:path";

const LOGS = ["console.log", "guest.log"];
const LOG_BYTES_MAX = 4 << 20;
/**
 * The logs are checked at this interval. A guest's console carries some hundred KiB in a second, so a log cannot grow
 * much in between.
 */
const POLL_EVERY_MS = 5_000;

/** Checks the logs regularly from now on, and shortens those that are too long. Does not keep this process alive. */
export function boundLogs(runDir: string): void {
  const look = async (): Promise<void> => {
    await cutLogs(runDir, LOG_BYTES_MAX);
    setTimeout(look, POLL_EVERY_MS).unref();
  };
  void look();
}

/** Shortens each log that takes more than `bytesMax` on its disk. Never rejects. */
export async function cutLogs(runDir: string, bytesMax: number): Promise<void> {
  // If the folder cannot be read, the next call tries again.
  const folders = await readdir(runDir).catch(() => []);
  for (const path of folders.flatMap((folder) => LOGS.map((name) => join(runDir, folder, name)))) {
    // Ignore the error: the file does not exist, or is gone with its VM.
    await cut(path, bytesMax).catch(() => undefined);
  }
}

async function cut(path: string, bytesMax: number): Promise<void> {
  const log = await open(path, "r+");
  try {
    if ((await log.stat()).size <= bytesMax) return;
    const before = `${path}.1`;
    // Delete the older copy first: the disk may be full.
    await rm(before, { force: true });
    await copyEnd(log, { path: before, bytesMax }).catch(() => rm(before, { force: true }));
    await log.truncate(0);
  } finally {
    await log.close();
  }
}

/** Copies the last `bytesMax` bytes of the log, and the bytes that the guest adds during the copying. */
async function copyEnd(
  log: FileHandle,
  { path, bytesMax }: { path: string; bytesMax: number },
): Promise<void> {
  const copy = await open(path, "w", 0o600);
  try {
    const buffer = Buffer.alloc(1 << 20);
    const last = 2 * bytesMax;
    let at = (await log.stat()).size - bytesMax;
    for (let copied = 0; copied < last; ) {
      const { bytesRead } = await log.read(buffer, 0, buffer.length, at);
      if (bytesRead === 0) return;
      await copy.appendFile(buffer.subarray(0, bytesRead));
      at += bytesRead;
      copied += bytesRead;
    }
  } finally {
    await copy.close();
  }
}
