/**
 * Recognises a disk that a host sees as several devices, because several paths lead to it, such as two adapters of a
 * storage network. The disk itself reports a worldwide name, which is the same on every path.
 */

import { existsSync } from "node:fs";
import { readSysfs } from "./device-number.ts";

/**
 * Matches the disk ids (`wwid`) that are unique worldwide. Other kinds, such as `t10`, may be the same for all disks of
 * a model. Two forms of `naa` are excluded too: those that begin with 3, which are only locally unique, and those with
 * the vendor number 0, which some software makes up.
 */
const WORLDWIDE = /^(?:naa\.(?!3|[56]000000|2.{3}000000)|eui\.|nvme\.|uuid\.)\S+$/;

/**
 * Returns the worldwide name of a disk; for a partition, that name and the partition's first sector. Undefined if the
 * device has no such name; most virtual devices have none. `sysfs` is the device's folder in sysfs.
 */
export function diskIdOf(sysfs: string): string | undefined {
  // In sysfs, a partition's parent folder is its disk. Do not normalise the `..` away: `sysfs` may be a symbolic link.
  const isPartition = existsSync(`${sysfs}/partition`);
  const disk = isPartition ? `${sysfs}/..` : sysfs;
  const name = readSysfs(`${disk}/wwid`) ?? readSysfs(`${disk}/device/wwid`);
  if (name === undefined || !WORLDWIDE.test(name)) return undefined;
  return isPartition ? `${name} from sector ${readSysfs(`${sysfs}/start`)}` : name;
}
