/** The size of a virtual disk's file or device, and the disk space that it occupies. */

import { closeSync, fstatSync, openSync, readFileSync, statSync } from "node:fs";
import { stat as statLater } from "node:fs/promises";
import { errnoOf, StorageError } from "../errors.ts";
import { deviceNumberOf, sysfsOfNumber } from "./device-number.ts";

/** The unit of sizes in sysfs, whatever the device's own sector size. */
const SECTOR_SIZE_BYTES = 512;
/** The unit of `st_blocks`, whatever the file system's own block size. */
const STAT_BLOCK_BYTES = 512;

/**
 * Returns the size of a file or block device. Throws `STORAGE_NOT_FOUND` if the path does not exist,
 * `STORAGE_WRONG_KIND` if it is neither.
 */
export function sizeOfPath(path: string): number {
  const fd = open(path);
  try {
    const stat = fstatSync(fd);
    if (!stat.isFile() && !stat.isBlockDevice()) throw new StorageError({ code: "STORAGE_WRONG_KIND", path });
    return sizeOfDescriptor(fd);
  } finally {
    closeSync(fd);
  }
}

/** Like `sizeOfPath`, on a thread. Rejects with the system's error. */
export async function sizeOfPathLater(path: string): Promise<number> {
  const info = await statLater(path);
  if (!info.isFile() && !info.isBlockDevice()) throw new StorageError({ code: "STORAGE_WRONG_KIND", path });
  return info.isBlockDevice() ? sizeOfDevice(info.rdev) : info.size;
}

/** Returns the size of an open file or block device. */
export function sizeOfDescriptor(fd: number): number {
  const stat = fstatSync(fd);
  return stat.isBlockDevice() ? sizeOfDevice(stat.rdev) : stat.size;
}

function sizeOfDevice(rdev: number): number {
  const sectors = readFileSync(`${sysfsOfNumber(deviceNumberOf(rdev))}/size`, "utf8");
  return Number(sectors) * SECTOR_SIZE_BYTES;
}

/** Returns the disk space that a file occupies, without its holes, from the result of `stat`. */
export function spaceOfFile({ blocks }: { blocks: number }): number {
  return blocks * STAT_BLOCK_BYTES;
}

/** Returns the disk space that a file occupies, without its holes. A device always occupies its full size. */
export function occupiedBytes(path: string): number {
  const info = statSync(path);
  return info.isBlockDevice() ? sizeOfPath(path) : spaceOfFile(info);
}

/** Does the same as `occupiedBytes` on a thread. */
export async function occupiedBytesLater(path: string): Promise<number> {
  const info = await statLater(path);
  return info.isBlockDevice() ? sizeOfDevice(info.rdev) : spaceOfFile(info);
}

function open(path: string): number {
  try {
    return openSync(path, "r");
  } catch (error) {
    if (errnoOf(error) === "ENOENT")
      throw new StorageError({ code: "STORAGE_NOT_FOUND", path }, { cause: error });
    throw error;
  }
}
