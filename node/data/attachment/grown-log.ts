/**
 * Enlarges the records of written blocks when the virtual size of a qcow2 image grows. New blocks beyond the file's end
 * are zero in every copy. So they do not count as written, unlike the new blocks of a raw disk.
 */

import { renameSync, rmSync } from "node:fs";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf, type Generation } from "../../../protocol/units.ts";
import { FdByteFile, syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { type NamedFile, usedPath } from "../../../storage/files/held-file.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { RESIZED, type WritesSince } from "./writes-since.ts";

type Vbd = NamedFile & { sizeBytes: number; isQcow2?: true; dirtyLogPath: string };

/**
 * Enlarges the set of blocks written since the last recovery point to `sizeBytes`; `vbd` has the old size. New blocks
 * that a qcow2 image's file already covers count as written, because writes beyond the old size were not recorded.
 */
export function growWritesSince(
  since: WritesSince | undefined,
  vbd: Vbd,
  { index, sizeBytes }: { index: VbdIndex; sizeBytes: number },
): void {
  if (since === undefined || sizeBytes === vbd.sizeBytes) return;
  const start = Math.floor(vbd.sizeBytes / BLOCK_SIZE_BYTES);
  const end = blockCountOf(Math.min(sizeOfPath(usedPath(vbd)), sizeBytes));
  if (vbd.isQcow2) since.grow(index, blockCountOf(sizeBytes), { start, count: Math.max(0, end - start) });
  else since.lose(RESIZED);
}

/**
 * Enlarges the disk's log of written blocks to `sizeBytes`. The log must be closed, and `vbd` has the old size. Leaves
 * an untrusted log as it is, because all of its blocks count as written anyway.
 */
export async function growQcow2Log(
  { path, sizeBytes: oldBytes, dirtyLogPath }: Vbd,
  { sizeBytes, generation, bootId }: { sizeBytes: number; generation: Generation; bootId: string },
): Promise<void> {
  if (sizeBytes === oldBytes || !isPresent(dirtyLogPath)) return;
  const [oldCount, blockCount] = [blockCountOf(oldBytes), blockCountOf(sizeBytes)];
  const file = FdByteFile.open(dirtyLogPath);
  const opened = await DirtyLog.open(file, { generation, bootId, blockCount: oldCount, owners: "any" });
  if (!opened.trusted) return file.close();
  const { owner } = opened.log;
  const written = opened.log.written.clone();
  await opened.log.close({ clean: true });
  // A log with every block set may mean that the writes are unknown, so the new blocks count as written too.
  const isUnknown = written.population === oldCount;
  written.grow(blockCount, { isSet: isUnknown });
  const usedCount = Math.min(blockCountOf(sizeOfPath(path)), blockCount);
  if (usedCount > oldCount) written.addRange(oldCount, usedCount - oldCount);
  // Replace the log in one step: a new log without its tracker's name would be trusted although it lacks writes.
  const next = `${dirtyLogPath}.new`;
  rmSync(next, { force: true });
  const log = await DirtyLog.create(FdByteFile.create(next), { generation, bootId, blockCount }, written);
  try {
    await log.setOwner(owner);
  } finally {
    await log.close({ clean: true });
  }
  renameSync(next, dirtyLogPath);
  syncDirectoryOf(dirtyLogPath);
}
