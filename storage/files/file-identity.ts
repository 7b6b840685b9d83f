/**
 * Recognises whether a virtual disk's file or device was changed since this host last used it.
 *
 * Only reading a copy completely could prove that it is unchanged. A file's times change with every write through the
 * file system. A device has no such times, but the kernel counts the sectors written since boot. Times can be set
 * back, and writes can bypass a device's counter. So the layers below a device are examined (lower-layers.ts), and
 * some blocks are hashed too, chosen by a seed that only the record has. If anything differs, the record of changed
 * blocks does not fit the copy, and hashes have to be compared.
 */

import { hash, randomUUID } from "node:crypto";
import { closeSync, constants, openSync, statSync } from "node:fs";
import { type FileHandle, open, readFile, stat } from "node:fs/promises";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";
import { errnoOf, isUnreadable, StorageError, storageErrorOf } from "../errors.ts";
import { allDone } from "../queues.ts";
import { currentBootId } from "./boot-id.ts";
import { deviceNumberOf, listSysfs, readSysfs, sectorsTaken, sysfsOfNumber } from "./device-number.ts";
import { diskIdOf } from "./disk-id.ts";
import { statOrCached } from "./hanging-disks.ts";
import { linuxCalls } from "./linux.ts";
import { stateBelow } from "./lower-layers.ts";
import { unlessMissing } from "./missing.ts";
import { filesOpenForWriting } from "./open-files.ts";
import { dropPageCache } from "./page-cache.ts";

/** Number of blocks sampled besides the first and last. Detects a change of 1 % of the blocks half of the time. */
const SPOTS = 64;

/** Stands in place of the number of written sectors, for a device that does not count them. */
const UNCOUNTED = -1;

/**
 * The sectors written to a device in this boot of its host. `below`: see `stateBelow`. Records of older releases lack
 * it.
 */
type Taken = { bootId: string; sectors: number; below?: string };

/**
 * The values by which an unchanged file or device is recognised, as stored in the metadata. Times are decimal
 * nanoseconds.
 */
export type FileIdentity = {
  seed: string;
  sizeBytes: number;
  mtimeNs: string;
  /** When the file's inode last changed. Undefined for a device, whose node may be created anew at every boot. */
  ctimeNs: string | undefined;
  inode: string;
  /**
   * For a file, the device number of its file system. On btrfs, ZFS, NFS or a logical volume it may differ after a
   * reboot.
   */
  device: string;
  /** The id of the host's boot in which `device` was read. Undefined in records of older releases. */
  bootId?: string;
  /** Undefined for a file. */
  taken?: Taken | undefined;
  /** Hashes of the first block, the last one, and those that the seed chooses, in this order. */
  spotHashes: readonly string[];
};

/** A process that can write to the file, or a loop device (pid 0). */
export type Opener = { pid: number; command: string };

/**
 * Returns the identity that the file or device has now. Reads at most 66 blocks. `sizeBytes`: use only this many
 * bytes from the beginning.
 */
export async function fingerprint(
  path: string,
  options: { seed: string; sizeBytes?: number },
): Promise<FileIdentity> {
  const file = await open(path, "r").catch((cause: unknown) => {
    throw errnoOf(cause) === "ENOENT"
      ? new StorageError({ code: "STORAGE_NOT_FOUND", path }, { cause })
      : storageErrorOf(cause, "open");
  });
  try {
    const info = await file.stat({ bigint: true });
    const isDevice = info.isBlockDevice();
    const sizeBytes = options.sizeBytes ?? (isDevice ? deviceSizeOf(file.fd) : Number(info.size));
    if (isDevice) await dropPageCache(`/proc/self/fd/${file.fd}`);
    const spotHashes = await hashSpots(file, sizeBytes, options.seed);
    return {
      seed: options.seed,
      sizeBytes,
      mtimeNs: isDevice ? "0" : String(info.mtimeNs),
      ctimeNs: isDevice ? undefined : String(info.ctimeNs),
      inode: isDevice ? "0" : String(info.ino),
      device: String(isDevice ? info.rdev : info.dev),
      bootId: currentBootId(),
      taken: isDevice ? await takenBy(file, Number(info.rdev)) : undefined,
      spotHashes,
    };
  } finally {
    await file.close();
  }
}

/**
 * Compares two identities and describes the first difference; undefined if there is none. Both must have the same
 * seed.
 */
export function compareIdentity(before: FileIdentity, after: FileIdentity): string | undefined {
  if (before.seed !== after.seed) return "the fingerprints were taken with different seeds";
  if (before.sizeBytes !== after.sizeBytes) {
    return `its size was ${before.sizeBytes} bytes and is ${after.sizeBytes}`;
  }
  if (before.taken !== undefined) {
    if (before.taken.bootId !== after.taken?.bootId)
      return "its host was booted since, and writes to a device are only counted within one boot";
    if (before.taken.sectors === UNCOUNTED || after.taken.sectors === UNCOUNTED)
      return "its kernel does not count writes to it (queue/iostats is 0)";
    const sectors = after.taken.sectors - before.taken.sectors;
    if (sectors !== 0) return `it was written since (${sectors} sectors)`;
  }
  // A file system's device number may change at a reboot, so for a file it is compared only within one boot. After a
  // reboot the inode and the times are enough: no other file has the same times to the nanosecond.
  const isComparable = before.ctimeNs === undefined || before.bootId === after.bootId;
  if (before.inode !== after.inode || (isComparable && before.device !== after.device))
    return "it is another file of that name";
  if (mayHaveChangedBelow(before, after)) return "the file, dataset or volume below it has changed since";
  if (before.mtimeNs !== after.mtimeNs) return "it was written since (its modification time changed)";
  if (before.ctimeNs !== after.ctimeNs) return "it was changed since (its change time changed)";
  const differing = before.spotHashes.filter((hash, index) => hash !== after.spotHashes[index]).length;
  if (differing > 0 || before.spotHashes.length !== after.spotHashes.length) {
    return `its content changed (${differing} of ${before.spotHashes.length} sampled blocks differ)`;
  }
  return undefined;
}

/**
 * Whether a device looks unchanged by its size and sampled blocks, while its write counter cannot confirm that: the
 * host was rebooted, counting is off, or a layer below has changed. The device number is not compared, because it may change at a reboot.
 */
export function isUncountedAndAlike(before: FileIdentity, after: FileIdentity): boolean {
  if (before.taken === undefined) return false;
  const isSameBoot = before.taken.bootId === after.taken?.bootId;
  const isCounted = isSameBoot && before.taken.sectors !== UNCOUNTED && after.taken?.sectors !== UNCOUNTED;
  if (isCounted && !mayHaveChangedBelow(before, after)) return false;
  return before.sizeBytes === after.sizeBytes && before.spotHashes.join() === after.spotHashes.join();
}

/**
 * Carries a device's identity into the present boot. Undefined if the device looks different, or has counted a write in
 * this boot. The caller must prove that nothing has written to it in between.
 */
export function afterBoot(before: FileIdentity, now: FileIdentity): FileIdentity | undefined {
  const { device, taken } = now;
  if (taken?.sectors !== 0 || taken.bootId === before.taken?.bootId) return undefined;
  return isUncountedAndAlike(before, now) ? { ...before, device, bootId: taken.bootId, taken } : undefined;
}

/**
 * Whether the device has counted no write, but a layer below it has changed. That proves no write: the layer may hold
 * other volumes too, or only its attributes differ.
 */
function mayHaveChangedBelow({ taken, device }: FileIdentity, after: FileIdentity): boolean {
  if (taken?.below === undefined || device !== after.device) return false;
  return taken.sectors === after.taken?.sectors && taken.below !== after.taken.below;
}

/** Whether it is a device whose writes the kernel does not count, so that it always counts as changed. */
export function isUncounted(identity: FileIdentity | undefined): boolean {
  return identity?.taken?.sectors === UNCOUNTED;
}

/**
 * Returns a value that changes with every write to the file or device, by any process. Compare two values only within
 * one boot of the host.
 */
export async function lastChangeOf(path: string): Promise<string> {
  const info = await stat(path, { bigint: true });
  if (!info.isBlockDevice()) return String(info.ctimeNs);
  // A device that does not count its writes may have changed at any time, so return a new value at each call.
  return String(sectorsTaken(sysfsOfNumber(deviceNumberOf(Number(info.rdev)))) ?? randomUUID());
}

/**
 * Like `lastChangeOf`, but ignores a new owner or label, which libvirt gives a file whenever its guest starts or ends. It is
 * constant for a device that does not count its writes, whose identity proves nothing anyway. `isFlushed`: the caller has
 * just flushed the device.
 */
export async function writeMarkOf(path: string, { isFlushed }: { isFlushed: boolean }): Promise<string> {
  const info = await stat(path, { bigint: true });
  if (!info.isBlockDevice()) return `${info.mtimeNs} ${info.size}`;
  if (!isFlushed) {
    const file = await open(path, "r");
    await file.datasync().finally(() => file.close());
  }
  return String(sectorsTaken(sysfsOfNumber(deviceNumberOf(Number(info.rdev)))) ?? UNCOUNTED);
}

/**
 * Finds other processes that have the file or device open for writing, and loop devices on it. As root it sees every
 * process, otherwise only those of its own user. Not a guarantee: a process may open the file a moment later.
 */
export async function findOpenElsewhere(path: string): Promise<Opener[]> {
  const info = await stat(path, { bigint: true }).catch((cause: unknown) => {
    throw errnoOf(cause) === "ENOENT"
      ? new StorageError({ code: "STORAGE_NOT_FOUND", path }, { cause })
      : storageErrorOf(cause, "open");
  });
  const loops = await loopDevicesOn(path);
  const nodes = new Set([nodeOf(info)]);
  for (const loop of loops) nodes.add(nodeOf(await stat(loop, { bigint: true })));
  const openers: Opener[] = loops.map((loop) => ({ pid: 0, command: loop }));
  for (const { pid, link } of await filesOpenForWriting()) {
    if (openers.at(-1)?.pid === pid) continue;
    // The file may be on a file system that hangs. The call fails if the process has closed the file, or if the file
    // is on a broken file system, which ours is not.
    const found = await cachedStat(link).catch(() => undefined);
    if (found !== undefined && nodes.has(nodeOf(found))) openers.push({ pid, command: await commandOf(pid) });
  }
  return openers;
}

/**
 * Returns how many sectors were written to a device. Flushes it first, because the kernel counts only writes that
 * have left the page cache.
 */
async function takenBy(file: FileHandle, rdev: number): Promise<Taken> {
  await file.datasync();
  const sysfs = sysfsOfNumber(deviceNumberOf(rdev));
  const sectors = sectorsTaken(sysfs) ?? UNCOUNTED;
  return { bootId: currentBootId(), sectors, below: await stateBelow(sysfs) };
}

/**
 * Whether the kernel uses the device exclusively, because it is mounted or part of another device. Always false for a
 * file.
 */
export function isClaimed(path: string): boolean {
  try {
    closeSync(openSync(path, constants.O_RDONLY | constants.O_EXCL));
    return false;
  } catch (error) {
    return errnoOf(error) === "EBUSY";
  }
}

function deviceSizeOf(fd: number): number {
  const sizeBytes = linuxCalls()?.seekEnd(fd);
  if (sizeBytes !== undefined) return sizeBytes;
  throw new StorageError({
    code: "STORAGE_IO",
    operation: "fingerprint",
    reason: "a device's size is unknown",
  });
}

async function hashSpots(file: FileHandle, sizeBytes: number, seed: string): Promise<string[]> {
  const spots = spotsOf(sizeBytes, seed);
  const hashes = new Map<number, string>();
  const bufferOf = (block: number): Buffer =>
    Buffer.allocUnsafeSlow(Math.min(BLOCK_SIZE_BYTES, sizeBytes - block * BLOCK_SIZE_BYTES));
  const note = (block: number, bytes: Buffer): void =>
    void hashes.set(block, hash("sha256", bytes).slice(0, 32));
  const tryCache = (block: number): boolean => {
    const buffer = bufferOf(block);
    const isCached = linuxCalls()?.readCached(file.fd, block * BLOCK_SIZE_BYTES, buffer) === buffer.length;
    if (isCached) note(block, buffer);
    return isCached;
  };
  // A miss makes the kernel load the block. So the disk reads all blocks at once, and few need a thread.
  const unread = [...new Set(spots)].filter((block) => !tryCache(block)).values();
  const read = async (): Promise<void> => {
    for (const block of unread) {
      if (tryCache(block)) continue;
      const buffer = bufferOf(block);
      const { bytesRead } = await file
        .read({ buffer, position: block * BLOCK_SIZE_BYTES })
        .catch((error: unknown) => {
          // An unreadable block differs from its sample, like any other damaged one.
          if (isUnreadable(error)) return { bytesRead: 0 };
          throw error;
        });
      note(block, buffer.subarray(0, bytesRead));
    }
  };
  // Use only two readers: more would occupy the threads that serve the guests.
  await allDone([read(), read()]);
  return spots.map((block) => hashes.get(block)!);
}

/**
 * Returns the blocks whose hashes show whether a file or device was changed. They depend only on its size and on
 * `seed`. A block may be chosen twice.
 */
function spotsOf(sizeBytes: number, seed: string): number[] {
  const blockCount = blockCountOf(sizeBytes);
  if (blockCount === 0) return [];
  const spots = [0, blockCount - 1];
  for (let index = 0; index < SPOTS; index++) {
    const random = hash("sha256", `${index} ${seed}`, "buffer").readUIntBE(0, 6);
    spots.push(random % blockCount);
  }
  return spots;
}

/**
 * Returns a text that identifies a file or device, whichever of its names or symbolic links is used. Undefined if the
 * path does not exist.
 */
export function nodeOfPath(path: string): string | undefined {
  const info = statSync(path, { bigint: true, throwIfNoEntry: false });
  return info && nodeOf(info);
}

/** Like `nodeOfPath`, for another VM's disk, which may hang. See `statOrCached`. */
export async function lastNodeOf(path: string): Promise<string | undefined> {
  const info = await statOrCached(path, cachedStat).catch(unlessMissing);
  return info && nodeOf(info);
}

type Stat = { dev: bigint; ino: bigint; rdev: bigint; isBlockDevice(): boolean };

/**
 * Identifies a disk by its worldwide name, because several devices may lead to it. Identifies another device by its
 * number, because it may have several device files.
 */
function nodeOf(info: Stat): string {
  if (!info.isBlockDevice()) return `file ${info.dev}:${info.ino}`;
  return diskIdOf(sysfsOfNumber(deviceNumberOf(Number(info.rdev)))) ?? `device ${info.rdev}`;
}

/** Like `stat`, but asks no file server, where the system allows that. */
async function cachedStat(path: string): Promise<Stat> {
  return (await linuxCalls()?.cachedStatLater(path)) ?? stat(path, { bigint: true });
}

async function loopDevicesOn(path: string): Promise<string[]> {
  const target = nodeOf(await stat(path, { bigint: true }));
  const names = listSysfs("/sys/block");
  const loops: string[] = [];
  for (const name of names.filter((candidate) => candidate.startsWith("loop"))) {
    const backing = readSysfs(`/sys/block/${name}/loop/backing_file`);
    if (backing === undefined || readSysfs(`/sys/block/${name}/ro`) !== "0") continue;
    // If the backing file is deleted or out of reach, it is not the target, which was just found.
    const info = await cachedStat(backing).catch(() => undefined);
    if (info !== undefined && nodeOf(info) === target) loops.push(`/dev/${name}`);
  }
  return loops;
}

async function commandOf(pid: number): Promise<string> {
  // The process may have ended. Its name is only for a message.
  return (await readFile(`/proc/${pid}/comm`, "utf8").catch(() => "?")).trim();
}

/** Whether a file has kept its modification time. Some archives and file systems keep only whole seconds. */
export function isSameTime(beforeNs: bigint, nowNs: bigint): boolean {
  return nowNs === beforeNs || nowNs === beforeNs - (beforeNs % 1_000_000_000n);
}
