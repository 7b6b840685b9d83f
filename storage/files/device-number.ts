/**
 * Numbers of block devices, and their entries in sysfs. In `stat`, a device number has 8 bits of minor, then 12 bits
 * of major, then 12 more bits of minor.
 */

import { existsSync, readdirSync, readFileSync, statSync } from "node:fs";
import { release } from "node:os";
import { quietly } from "../../protocol/errors.ts";

export type DeviceNumber = { major: number; minor: number };

export function deviceNumberOf(rdev: number): DeviceNumber {
  return { major: (rdev >>> 8) & 0xfff, minor: (rdev & 0xff) | ((rdev >>> 12) & 0xfff00) };
}

/** Returns the folder in sysfs of the device at `path`. Throws ENOENT if there is no such device. */
export function sysfsOf(path: string): string {
  return sysfsOfNumber(deviceNumberOf(statSync(path).rdev));
}

export function sysfsOfNumber({ major, minor }: DeviceNumber): string {
  return `/sys/dev/block/${major}:${minor}`;
}

/** Returns the text of a file in sysfs. Undefined if it does not exist, or no longer. */
export function readSysfs(path: string): string | undefined {
  return quietly(() => readFileSync(path, "utf8").trim());
}

/** Returns the names in a folder of sysfs. There are none if the folder does not exist, or no longer. */
export function listSysfs(folder: string): string[] {
  return quietly(() => readdirSync(folder)) ?? [];
}

/** Returns a setting of the device's request queue. A partition has none, but its folder lies in that of its disk. */
export function queueSettingOf(sysfs: string, name: string): string | undefined {
  // Do not use `join`: it would remove the `..` before the kernel has followed the symbolic link in `sysfs`.
  return readSysfs(`${sysfs}/queue/${name}`) ?? readSysfs(`${sysfs}/../queue/${name}`);
}

/** Returns the size of the smallest request that the device takes. */
export function sectorBytesOf(path: string): number {
  return Number(queueSettingOf(sysfsOf(path), "logical_block_size") ?? 512);
}

/** Positions in a device's sysfs file `stat`: sectors written and sectors discarded. */
const STAT = { written: 6, discarded: 13 } as const;

/**
 * Returns how many sectors were written or discarded on the device since its host booted. Grows with every write that
 * reaches the device. Undefined if the kernel does not count them, because an administrator has set its `queue/iostats`
 * to 0. `kernel` is the version of the host's kernel.
 */
export function sectorsTaken(sysfs: string, kernel = release()): number | undefined {
  if (!isCounting(sysfs, kernel)) return undefined;
  const fields = readFileSync(`${sysfs}/stat`, "latin1").trim().split(/\s+/).map(Number);
  return (fields[STAT.written] ?? 0) + (fields[STAT.discarded] ?? 0);
}

function isCounting(sysfs: string, kernel: string): boolean {
  if (existsSync(`${sysfs}/dm`) && mapperAlwaysCounts(kernel) && !hasScheduler(sysfs)) return true;
  return queueSettingOf(sysfs, "iostats") !== "0";
}

/**
 * Before Linux 6.5, the device mapper counts the writes to its devices even if their `iostats` is 0. Returns false for
 * Red Hat's kernels, such as 5.14.0-427.el9, because they may contain the device mapper of a later version.
 */
function mapperAlwaysCounts(kernel: string): boolean {
  const [major = 0, minor = 0] = kernel.split(/[.-]/).map(Number);
  return (major < 6 || (major === 6 && minor < 5)) && !/\.el\d/.test(kernel);
}

/**
 * Whether the device has an I/O scheduler, as multipath devices do. On every kernel, such a device counts writes only
 * if `iostats` is on. Its file `scheduler` shows the active one in brackets; that of a logical volume only says `none`.
 */
function hasScheduler(sysfs: string): boolean {
  return readSysfs(`${sysfs}/queue/scheduler`)?.includes("[") ?? false;
}
