/**
 * Allocates all of the disk space of thin (sparse) files, so that later writes to them need no more. Contents and
 * sizes stay the same.
 *
 * It allocates nothing on a file system where the files do not fit, and always leaves a reserve, which the daemon's
 * own logs may need. It works only on file systems that overwrite blocks in place. On btrfs, ZFS and the like each
 * write needs new space, whatever was allocated before.
 */

import { closeSync, fstatSync, statfsSync, statSync } from "node:fs";
import { isDiskFull, storageErrorOf } from "../errors.ts";
import { openFile } from "./byte-file.ts";
import { FALLOC_TAKE, FALLOC_UNSHARE, type LinuxCalls, linuxCalls, SystemCallError } from "./linux.ts";
import { spaceOfFile } from "./path-size.ts";
import { sharedBytesOf } from "./shared-extents.ts";

/**
 * The file systems (by `f_type` of `statfs`) on which a write to allocated space never lacks space, each with the
 * mode of `fallocate` that allocates the space there.
 */
const MODES: ReadonlyMap<number, number> = new Map([
  [0xef53, FALLOC_TAKE], // ext4
  [0x01021994, FALLOC_TAKE], // tmpfs
  [0x58465342, FALLOC_UNSHARE], // XFS
]);
/**
 * How much is allocated in one call. Between calls the free space is checked again, and the caller may stop the work.
 */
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
