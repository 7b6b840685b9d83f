/** Says how much data a VM's disks hold at most. A copy of them needs that much space, because zeroes take none. */

import { realpath, stat } from "node:fs/promises";
import { basename } from "node:path";
import { deviceNumberOf, sysfsOfNumber } from "../../../storage/files/device-number.ts";
import { backingFileOf, isThinVolume } from "../../../storage/files/lower-layers.ts";
import { occupiedBytesLater } from "../../../storage/files/path-size.ts";
import { zvolNameOf } from "../../../storage/files/zvols.ts";
import { QUICK_MS, runProgram } from "../../system/run.ts";

const SECTOR_BYTES = 512;

export async function dataBytesOf(disks: readonly { path: string }[]): Promise<number> {
  let bytes = 0;
  for (const { path } of disks) {
    // A device that cannot tell may be full of data.
    const used = await usedBytesOf(path).catch(() => undefined);
    bytes += Math.min(await occupiedBytesLater(path), used ?? Infinity);
  }
  return bytes;
}

/** Returns the space that a thin volume, zvol or loop device has in use. Undefined for other devices, and for files. */
async function usedBytesOf(path: string): Promise<number | undefined> {
  const info = await stat(path);
  if (!info.isBlockDevice()) return undefined;
  const { major, minor } = deviceNumberOf(info.rdev);
  const sysfs = sysfsOfNumber({ major, minor });
  const backing = backingFileOf(sysfs);
  if (backing !== undefined) return occupiedBytesLater(backing);
  if (isThinVolume(sysfs))
    return mappedBytesIn(await run("dmsetup", "status", "-j", `${major}`, "-m", `${minor}`));
  const device = basename(await realpath(sysfs));
  const zvol = /^zd\d+$/.test(device) ? zvolNameOf(device) : undefined;
  if (zvol === undefined) return undefined;
  const bytes = /^\d+$/m.exec(await run("zfs", "get", "-H", "-p", "-o", "value", "logicalreferenced", zvol));
  return bytes === null ? undefined : Number(bytes[0]);
}

/** Reads the status of a thin volume: its first sector, its length, `thin`, and the number of its mapped sectors. */
export function mappedBytesIn(status: string): number | undefined {
  const sectors = /^0 \d+ thin (\d+) \S+\s*$/.exec(status)?.[1];
  return sectors === undefined ? undefined : Number(sectors) * SECTOR_BYTES;
}

function run(program: string, ...words: string[]): Promise<string> {
  return runProgram(program, words, { timeoutMs: QUICK_MS, closesDescriptors: true });
}
