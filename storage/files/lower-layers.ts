/**
 * Finds out what lies below a block device: the file of a loop device, the dataset of a zvol, or other devices. Each
 * function takes the device's folder in sysfs.
 *
 * A device counts only the writes that pass through it. A rollback, a merged snapshot or a write to a loop device's
 * file changes its data from below, and no counter of the device shows that.
 */

import { hash, randomUUID } from "node:crypto";
import { existsSync, realpathSync, statSync } from "node:fs";
import { basename, dirname } from "node:path";
import { quietly } from "../../protocol/errors.ts";
import { deviceNumberOf, listSysfs, readSysfs, sectorsTaken, sysfsOfNumber } from "./device-number.ts";
import { zvolStateOf } from "./zvols.ts";

/** Returns the file or device that a loop device, or a partition of one, reads. Undefined for other devices. */
export function backingFileOf(sysfs: string): string | undefined {
  return readSysfs(`${wholeDiskOf(sysfs)}/loop/backing_file`);
}

/** Whether the device is a thin volume of LVM whose unused chunks read as zero. One with an external origin is not. */
export function isThinVolume(sysfs: string): boolean {
  const [pool, ...others] = slavesOf(sysfs);
  return pool !== undefined && others.length === 0 && /^LVM-.*-tpool$/.test(mapperUuidOf(pool));
}

/**
 * Returns a value that changes if the device's data is changed from below, or if another device takes its number.
 * Compare two values only within one boot. If a layer cannot be examined, each call returns a new value.
 */
export async function stateBelow(sysfs: string): Promise<string> {
  return hash("sha256", (await factsOf(sysfs)).join("\n")).slice(0, 32);
}

async function factsOf(sysfs: string): Promise<string[]> {
  const disk = wholeDiskOf(sysfs);
  // Since Linux 5.15, each new device gets a higher `diskseq`. LVM makes a thin volume anew to merge its snapshot.
  const facts = [`${basename(disk)} ${readSysfs(`${disk}/diskseq`)}`];
  const backing = backingFileOf(disk);
  if (backing !== undefined) facts.push(...(await factsOfBacking(backing)));
  if (/^zd\d+$/.test(basename(disk))) facts.push(await zvolStateOf(basename(disk), writesTo(sysfs)));
  for (const slave of slavesOf(disk)) {
    // LVM merges a thick snapshot by writing to the origin's hidden device. Other slaves hold other volumes too.
    if (mapperUuidOf(slave).endsWith("-real")) facts.push(writesTo(slave));
    facts.push(...(await factsOf(slave)));
  }
  return facts;
}

async function factsOfBacking(path: string): Promise<string[]> {
  const info = quietly(() => statSync(path, { bigint: true }));
  // A deleted file has no name by which to write to it. Any other file that is out of reach may have changed.
  if (info === undefined) return [path.endsWith(" (deleted)") ? path : randomUUID()];
  if (!info.isBlockDevice()) return [`${info.dev}:${info.ino} ${info.ctimeNs}`];
  const sysfs = sysfsOfNumber(deviceNumberOf(Number(info.rdev)));
  return [writesTo(sysfs), ...(await factsOf(sysfs))];
}

function writesTo(sysfs: string): string {
  return String(sectorsTaken(sysfs) ?? randomUUID());
}

function wholeDiskOf(sysfs: string): string {
  // A container may have no sysfs. Nothing is found below the device then.
  const folder = quietly(() => realpathSync(sysfs)) ?? sysfs;
  return existsSync(`${folder}/partition`) ? dirname(folder) : folder;
}

function slavesOf(sysfs: string): string[] {
  return listSysfs(`${sysfs}/slaves`).map((name) => `${sysfs}/slaves/${name}`);
}

function mapperUuidOf(sysfs: string): string {
  return readSysfs(`${sysfs}/dm/uuid`) ?? "";
}
