/**
 * Detects whether the file or device of a disk has changed while it was closed. When the disk is closed cleanly, its
 * identity is recorded: size, times and hashes of some blocks. Later the present identity is compared with the recorded
 * one.
 */

import { randomBytes } from "node:crypto";
import { open, stat } from "node:fs/promises";
import {
  compareIdentity,
  type FileIdentity,
  fingerprint,
  isSameTime,
  isUncountedAndAlike,
} from "../../../../storage/files/file-identity.ts";
import { type HeldFile, type NamedFile, usedPath } from "../../../../storage/files/held-file.ts";
import { unlessMissing } from "../../../../storage/files/missing.ts";
import type { VbdRecord } from "../../../../storage/metadata/records.ts";
import type { TimesBeforeStart } from "../../../hypervisors/hypervisor.ts";

/**
 * Returns the record with the file's identity. Call it when no process has the disk open. If the file cannot be read,
 * the record has no identity, and the file is not trusted later.
 */
export async function identified({ identity: _identity, ...vbd }: VbdRecord): Promise<VbdRecord> {
  try {
    const identity = await fingerprint(vbd.path, { seed: randomBytes(8).toString("hex") });
    return { ...vbd, identity: JSON.parse(JSON.stringify(identity)) as NonNullable<VbdRecord["identity"]> };
  } catch {
    return vbd;
  }
}

/**
 * Like `identified`, but first syncs the file's times. A flush syncs only data, so a power cut could set the times back,
 * and that would look like another program's write.
 */
export async function identifiedDurably(vbd: VbdRecord): Promise<VbdRecord> {
  // Ignore the errors: the file is missing, or at worst its identity differs later, and it is not trusted then.
  const file = await open(vbd.path, "r").catch(() => undefined);
  await file?.sync().catch(() => undefined);
  await file?.close();
  return identified(vbd);
}

/**
 * Like `identifiedDurably`, for the file that this host has used. If another one has taken its place, the next
 * comparison notices that.
 */
export async function identifiedAsHeld(vbd: VbdRecord, held: readonly HeldFile[]): Promise<VbdRecord> {
  const { path } = vbd;
  const link = held.find((file) => file.path === path)?.link ?? path;
  return { ...(await identifiedDurably({ ...vbd, path: link })), path };
}

/** Why the file's data may have changed since it was closed; undefined if it has not. */
export async function changeOf({ path, identity }: VbdRecord): Promise<string | undefined> {
  if (identity === undefined) return "it was not closed cleanly";
  const before = identity as unknown as FileIdentity;
  const after = await asFarAs(before, path);
  const difference = compareIdentity(before, after);
  if (difference === undefined) return undefined;
  return isUncountedAndAlike(before, after) ? difference : `it was modified by someone else: ${difference}`;
}

/**
 * Whether the disk shows no sign of a change. Unlike `changeOf`, also accepts a device whose writes the kernel has not
 * counted all the time, as after a reboot.
 */
export async function seemsUnchanged({ path, identity }: VbdRecord): Promise<boolean> {
  if (identity === undefined) return false;
  const before = identity as unknown as FileIdentity;
  const after = await asFarAs(before, path);
  return compareIdentity(before, after) === undefined || isUncountedAndAlike(before, after);
}

/**
 * Whether the disk's data has changed for certain. Unlike `seemsUnchanged`, ignores changes of the inode alone, such as
 * those of `chown`, `ln`, `cp -a` or `tar`.
 */
export async function wasWritten({ path, identity }: VbdRecord): Promise<boolean> {
  if (identity === undefined) return false;
  const before = identity as unknown as FileIdentity;
  const { ctimeNs, inode, device } = before;
  const now = await asFarAs(before, path);
  const mtimeNs = isSameTime(BigInt(before.mtimeNs), BigInt(now.mtimeNs)) ? before.mtimeNs : now.mtimeNs;
  const after = { ...now, mtimeNs, ctimeNs, inode, device };
  return compareIdentity(before, after) !== undefined && !isUncountedAndAlike(before, after);
}

/** True if the files are as they were closed, apart from what libvirt does at a guest's start. */
export async function areUnwrittenAtStart(
  vbds: readonly (NamedFile & { identity?: VbdRecord["identity"] })[],
  times: TimesBeforeStart,
): Promise<boolean> {
  for (const vbd of vbds) {
    const before = vbd.identity as unknown as FileIdentity | undefined;
    if (before === undefined) return false;
    const now = await fingerprint(usedPath(vbd), { seed: before.seed });
    const ctimeNs = String(times.get(now.inode)?.ctimeNs) === before.ctimeNs ? before.ctimeNs : now.ctimeNs;
    if (compareIdentity(before, { ...now, ctimeNs }) !== undefined) return false;
  }
  return true;
}

/** Like `wasWritten`, for the file of a running guest: only a write before the guest's start counts. */
export async function wasWrittenBeforeStart(vbd: VbdRecord, times: TimesBeforeStart): Promise<boolean> {
  const before = vbd.identity as unknown as FileIdentity | undefined;
  if (before?.ctimeNs === undefined || !(await wasWritten(vbd))) return false;
  // Read the time afterwards, so that it shows each write of the guest that the samples have shown.
  const now = await stat(vbd.path, { bigint: true });
  const isSameFile = String(now.ino) === before.inode;
  const noted = times.get(String(now.ino));
  // The guest may have got the file after its start, as at an external snapshot.
  if (noted === undefined) return !isSameFile && !times.has(before.inode);
  // An earlier time means that the identity was taken after the start.
  if (isSameFile && noted.ctimeNs <= BigInt(before.ctimeNs)) return false;
  // The ctime alone proves no write: libvirt changes it at each start and end, also those that this host has missed.
  const hadItsTime = noted.mtimeNs !== undefined && isSameTime(BigInt(before.mtimeNs), noted.mtimeNs);
  return !hadItsTime || now.mtimeNs === noted.mtimeNs;
}

/** True if the file was certainly not written since it was closed. Ignores its contents, which may be damaged. */
export async function isUnwritten({ path, identity }: VbdRecord): Promise<boolean> {
  if (identity === undefined) return false;
  const before = identity as unknown as FileIdentity;
  const now = await fingerprint(path, { seed: before.seed });
  return compareIdentity(before, { ...now, spotHashes: before.spotHashes }) === undefined;
}

/** Like `wasWritten`, but ignores the sampled blocks, which damage changes too. Reads nothing of a file. */
export async function showsWrite({ path, identity }: VbdRecord): Promise<boolean> {
  const before = identity as unknown as FileIdentity | undefined;
  const stats = await stat(path, { bigint: true }).catch(unlessMissing);
  if (before === undefined || stats === undefined) return true;
  if (stats.isFile()) return !isSameTime(BigInt(before.mtimeNs), stats.mtimeNs);
  const after = { ...(await asFarAs(before, path)), spotHashes: before.spotHashes };
  return compareIdentity(before, after) !== undefined && !isUncountedAndAlike(before, after);
}

/**
 * Returns the present identity of the file or device, to be compared with an earlier one. If a device was enlarged
 * since then, only its earlier part counts. Enlarging a device needs no writes, so the kernel's count of writes to it
 * still shows whether its data has changed.
 */
async function asFarAs({ seed, sizeBytes, taken }: FileIdentity, path: string): Promise<FileIdentity> {
  const now = await fingerprint(path, { seed });
  return taken !== undefined && now.sizeBytes > sizeBytes ? fingerprint(path, { seed, sizeBytes }) : now;
}
