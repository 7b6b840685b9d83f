/**
 * Makes a nested host's own disk. For Debian's system it has two partitions: a file system for what the host writes to
 * its root folder, and a physical volume for the domains' logical volumes. For a minimal host the whole disk is one
 * file system.
 */

import { open, truncate, writeFile } from "node:fs/promises";
import { type Dom0, ext4 } from "./dom0-image.ts";

const SECTOR_BYTES = 512;
/** Where the first partition begins, as partitioning programs align it. */
const FIRST_BYTES = 1 << 20;
const TABLE_OFFSET = 446;
const ENTRY_BYTES = 16;
const TYPE = { linux: 0x83, lvm: 0x8e } as const;

export async function makeSystemDisk(
  path: string,
  { dom0, sizeBytes }: { dom0: Dom0; sizeBytes: number },
): Promise<void> {
  await writeFile(path, "");
  await truncate(path, sizeBytes);
  if (dom0 === "minimal") return ext4(["-q", "-t", "ext4", "-m", "0", path]);
  const halfBytes = sizeBytes / 2;
  const parts = [
    { type: TYPE.linux, from: FIRST_BYTES, to: halfBytes },
    { type: TYPE.lvm, from: halfBytes, to: sizeBytes },
  ];
  await writeTable(path, parts);
  const place = ["-E", `offset=${FIRST_BYTES}`, path, `${(halfBytes - FIRST_BYTES) >> 10}k`];
  await ext4(["-q", "-t", "ext4", "-m", "0", ...place]);
}

/** Writes a partition table in the format of DOS. */
async function writeTable(
  path: string,
  parts: readonly { type: number; from: number; to: number }[],
): Promise<void> {
  const sector = Buffer.alloc(SECTOR_BYTES);
  for (const [index, { type, from, to }] of parts.entries()) {
    const at = TABLE_OFFSET + index * ENTRY_BYTES;
    sector.writeUInt8(type, at + 4);
    sector.writeUInt32LE(from / SECTOR_BYTES, at + 8);
    sector.writeUInt32LE((to - from) / SECTOR_BYTES, at + 12);
  }
  sector.writeUInt16LE(0xaa55, SECTOR_BYTES - 2);
  const file = await open(path, "r+");
  try {
    await file.write(sector, 0, SECTOR_BYTES, 0);
  } finally {
    await file.close();
  }
}
