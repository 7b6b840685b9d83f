/**
 * Allocates all of the disk space of thin (sparse) files, so that later writes to them need no more. Contents and
 * sizes stay the same.
 *
 * It allocates nothing on a file system where the files do not fit, and always leaves a reserve, which the daemon's
 * own logs may need. It works only on file systems that overwrite blocks in place. On btrfs, ZFS and the like each
 * write needs new space, whatever was allocated before.
 */

import { closeSync, fstatSync, statfsSync, statSync } from "node:fs";
import { constants } from "node:os";
import { isDiskFull, storageErrorOf } from "../errors.ts";
import { openFile } from "./byte-file.ts";
import { FALLOC_TAKE, FALLOC_UNSHARE, type LinuxCalls, linuxCalls, SystemCallError } from "./linux.ts";
import { spaceOfFile } from "./path-size.ts";

/** The `fallocate` mode for each file system (by `f_type`) on which preallocation guarantees space for writes. */
const MODES: ReadonlyMap<number, number> = new Map([
  [0xef53, FALLOC_TAKE], // ext4
  [0x01021994, FALLOC_TAKE], // tmpfs
  [0x58465342, FALLOC_UNSHARE], // XFS
]);
/** Bytes allocated per call. Between calls, free space is rechecked and the caller may cancel. */
const PIECE_BYTES = 256 << 20;
const RESERVE_SHARE = 0.05;
const RESERVE_BYTES_MAX = 1 << 30;

export type AllocationProblem =
  /** The files on this file system still need `missingBytes`, but only `freeBytes` are free besides the reserve. */
  | { kind: "full"; path: string; missingBytes: number; freeBytes: number }
  /** On this file system, allocated space is no guarantee that later writes find space. */
  | { kind: "no-promise"; path: string }
  /** The caller stopped the work: `mayGoOn` returned false. */
  | { kind: "interrupted" };

type ThinFile = { path: string; sizeBytes: number; fd: number; mode: number; sharedBytes: number };

/**
 * The files that `allocateInFull` is working on. The space that they still lack does not count as free for other
 * files.
 */
const inProgress = new Set<ThinFile>();

/** Allocates the space of all files; skips devices. Returns undefined when every file has all of its space. */
export async function allocateInFull(
  files: readonly { path: string; sizeBytes: number }[],
  mayGoOn: () => boolean,
): Promise<AllocationProblem | undefined> {
  const calls = linuxCalls();
  const opened: ThinFile[] = [];
  try {
    for (const { path, sizeBytes } of files) {
      if (statSync(path).isBlockDevice()) continue;
      const mode = MODES.get(statfsSync(path).type);
      if (calls === undefined || mode === undefined) return { kind: "no-promise", path };
      const file = { path, sizeBytes, fd: openFile(path, "r+"), mode, sharedBytes: 0 };
      opened.push(file);
      file.sharedBytes = await sharedBytesOf(calls, file.fd, { offset: 0, length: sizeBytes });
      inProgress.add(file);
    }
    // Check whether all files fit before the first one takes space.
    for (const file of opened) {
      const shortage = shortageAt(file);
      if (shortage !== undefined) return shortage;
    }
    for (const file of opened) {
      const problem = await allocate(calls!, file, mayGoOn);
      if (problem !== undefined) return problem;
    }
    return undefined;
  } finally {
    for (const file of opened) {
      inProgress.delete(file);
      closeSync(file.fd);
    }
  }
}

/**
 * Whether the file seems to have all of its space. It may still have small holes, because the space of its metadata
 * is counted too.
 */
export function isAllocated({ path, sizeBytes }: { path: string; sizeBytes: number }): boolean {
  return spaceOfFile(statSync(path)) >= sizeBytes;
}

async function allocate(
  calls: LinuxCalls,
  file: ThinFile,
  mayGoOn: () => boolean,
): Promise<AllocationProblem | undefined> {
  const { fd, path, mode, sizeBytes } = file;
  for (let offset = 0; offset < sizeBytes; ) {
    if (!mayGoOn()) return { kind: "interrupted" };
    const shortage = shortageAt(file);
    if (shortage !== undefined) return shortage;
    const length = Math.min(PIECE_BYTES, sizeBytes - offset);
    const sharedBytes = file.sharedBytes === 0 ? 0 : await sharedBytesOf(calls, fd, { offset, length });
    const errno = await calls.fallocateLater(fd, { mode, offset, length });
    if (errno !== 0) {
      const error = new SystemCallError("fallocate", errno);
      if (error.code === "EINTR") continue;
      if (error.code === "EOPNOTSUPP") return { kind: "no-promise", path };
      // There seemed to be enough space. But a quota is used up, or another process has just taken the space.
      if (isDiskFull(error)) return { kind: "full", path, ...spaceAt(file) };
      throw storageErrorOf(error, `allocate ${path}`);
    }
    file.sharedBytes = Math.max(0, file.sharedBytes - sharedBytes);
    offset += length;
  }
  return mayGoOn() ? undefined : { kind: "interrupted" };
}

function shortageAt(file: ThinFile): AllocationProblem | undefined {
  const { missingBytes, freeBytes } = spaceAt(file);
  if (missingBytes === 0 || missingBytes <= freeBytes) return undefined;
  return { kind: "full", path: file.path, missingBytes, freeBytes };
}

/**
 * Returns how much space all files in progress on the same file system lack, and how much is free there besides the
 * reserve.
 */
function spaceAt({ path, fd }: ThinFile): { missingBytes: number; freeBytes: number } {
  const { dev } = fstatSync(fd);
  let missingBytes = 0;
  for (const file of inProgress) {
    const info = fstatSync(file.fd);
    if (info.dev !== dev) continue;
    missingBytes += Math.max(0, file.sizeBytes - spaceOfFile(info)) + file.sharedBytes;
  }
  const { blocks, bavail, bsize } = statfsSync(path);
  const reserveBytes = Math.min(RESERVE_BYTES_MAX, blocks * bsize * RESERVE_SHARE);
  return { missingBytes, freeBytes: Math.max(0, Math.floor(bavail * bsize - reserveBytes)) };
}

/** The kernel's `struct fiemap`, and the `struct fiemap_extent`s behind it. */
const FS_IOC_FIEMAP = 0xc020660b;
const HEADER = { start: 0, length: 8, mapped: 20, count: 24, bytes: 32 } as const;
const EXTENT = { logical: 0, length: 16, flags: 40, bytes: 56 } as const;
const FLAG_LAST = 0x1;
const FLAG_SHARED = 0x2000;
const EXTENTS_AT_ONCE = 512;

/**
 * Finds the parts of a file that share blocks with another file (`cp --reflink`). A write there needs new space.
 * Returns how many bytes of the range the file shares with other files; 0 if the file system cannot tell.
 */
async function sharedBytesOf(
  calls: LinuxCalls,
  fd: number,
  { offset, length }: { offset: number; length: number },
): Promise<number> {
  const end = offset + length;
  let sharedBytes = 0;
  for (let at = offset; at < end; ) {
    const map = Buffer.alloc(HEADER.bytes + EXTENTS_AT_ONCE * EXTENT.bytes);
    map.writeBigUInt64LE(BigInt(at), HEADER.start);
    map.writeBigUInt64LE(BigInt(end - at), HEADER.length);
    map.writeUInt32LE(EXTENTS_AT_ONCE, HEADER.count);
    const errno = await calls.ioctlLater(fd, FS_IOC_FIEMAP, map);
    if (errno === constants.errno.EOPNOTSUPP || errno === constants.errno.ENOTTY) return 0;
    if (errno !== 0) throw new SystemCallError("ioctl", errno);
    const count = map.readUInt32LE(HEADER.mapped);
    if (count === 0) break;
    for (let index = 0; index < count; index++) {
      const extent = map.subarray(HEADER.bytes + index * EXTENT.bytes);
      const from = Number(extent.readBigUInt64LE(EXTENT.logical));
      const to = from + Number(extent.readBigUInt64LE(EXTENT.length));
      const flags = extent.readUInt32LE(EXTENT.flags);
      // The first extent may begin before the range, and the last one may end after it. Count only the part within
      // the range.
      if ((flags & FLAG_SHARED) !== 0) sharedBytes += Math.max(0, Math.min(to, end) - Math.max(from, at));
      if (index === count - 1) at = (flags & FLAG_LAST) === 0 ? to : end;
    }
  }
  return sharedBytes;
}
