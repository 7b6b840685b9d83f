/**
 * Keeps other backups and restores out of a backup folder, also those of other hosts. The lock is `flock` on a file in
 * the folder, which NFS and SMB pass to their server. The kernel releases it however this process ends.
 */

import { once } from "node:events";
import {
  closeSync,
  constants,
  fchmodSync,
  fstatSync,
  lstatSync,
  openSync,
  statSync,
  unlinkSync,
} from "node:fs";
import { createServer } from "node:net";
import { constants as system } from "node:os";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { systemCalls } from "../../system/libc.ts";

/** Exists only while it is locked, or after a crash. Otherwise the copies that `cp -al` makes would share one lock. */
export const LOCK_FILE = "backup.lock";

const [LOCK_SH, LOCK_EX, LOCK_NB] = [1, 2, 4];
/** A pipe in the file's place must not block the call, and a link must not lead it elsewhere. */
const PLAIN = constants.O_NOFOLLOW | constants.O_NONBLOCK;

type Unlock = () => void;

const calls = systemCalls((libc, koffi) => ({
  flock: libc.func("int flock(int fd, int operation)") as (fd: number, operation: number) => number,
  errno: koffi.errno,
}));

/**
 * Returns a function that unlocks the folder; undefined if it is in use. If the lock file cannot be made, this throws
 * for a caller that `writes`. A reader goes on then, and keeps out only this host's commands.
 */
export async function lockFolder(
  folder: string,
  { writes }: { writes: boolean },
): Promise<Unlock | undefined> {
  const unlockHere = await lockOnHost(folder);
  if (unlockHere === undefined) return undefined;
  const path = join(folder, LOCK_FILE);
  let unlockFile: Unlock | undefined;
  try {
    unlockFile = lockFile(path);
  } catch (error) {
    if (writes) throw error;
    unlockFile = isFileLocked(path) ? undefined : () => undefined;
  } finally {
    if (unlockFile === undefined) unlockHere();
  }
  if (unlockFile === undefined) return undefined;
  return () => {
    unlockFile();
    unlockHere();
  };
}

/** Whether a backup or a restore uses the folder now. Changes nothing in it. */
export async function isFolderLocked(folder: string): Promise<boolean> {
  const unlock = await lockOnHost(folder);
  unlock?.();
  return unlock === undefined || isFileLocked(join(folder, LOCK_FILE));
}

/** Locks with an abstract unix socket. That works without a write to the folder, and on every file system. */
function lockOnHost(folder: string): Promise<Unlock | undefined> {
  const { dev, ino } = statSync(folder);
  const lock = createServer().listen(`\0sojourn-backup-${dev}-${ino}`).unref();
  return once(lock, "listening").then(
    () => () => void lock.close(),
    () => undefined,
  );
}

function lockFile(path: string): Unlock | undefined {
  const fd = openSync(path, constants.O_RDWR | constants.O_CREAT | PLAIN);
  const held = fstatSync(fd);
  // Another user's backup must be able to take over a file that a crash has left. Some file systems have no modes.
  if (held.nlink === 1 && held.size === 0) quietly(() => fchmodSync(fd, 0o666));
  // The last holder may have deleted the file since it was opened. A lock on that file keeps nothing out.
  if (isRefused(fd, LOCK_EX) || quietly(() => lstatSync(path))?.ino !== held.ino) return void closeSync(fd);
  return () => {
    // Ignore errors, as from a disk that was pulled: a file that stays behind holds no lock.
    quietly(() => unlinkSync(path));
    quietly(() => closeSync(fd));
  };
}

function isFileLocked(path: string): boolean {
  const fd = quietly(() => openSync(path, constants.O_RDONLY | PLAIN));
  if (fd === undefined) return false;
  try {
    return isRefused(fd, LOCK_SH);
  } finally {
    closeSync(fd);
  }
}

/** Tries to take the lock. Returns false too if the file system has no locks. */
function isRefused(fd: number, operation: number): boolean {
  const libc = calls();
  if (libc === undefined || libc.flock(fd, operation | LOCK_NB) === 0) return false;
  // SMB reports another host's lock as EACCES.
  return [system.errno.EWOULDBLOCK, system.errno.EACCES].includes(libc.errno());
}
