/**
 * Sets the mode or the owner of a file that this process has created, whatever its umask. The file may lie in another
 * user's folder, where that user can replace it by a link at any time. So nothing here changes a file by its path.
 */

import {
  chmodSync,
  chownSync,
  closeSync,
  constants,
  existsSync,
  fstatSync,
  mkdirSync,
  openSync,
  type Stats,
} from "node:fs";
import { dirname } from "node:path";

/** Opens only the name, which works for a socket too. Node has no constant for this flag. */
const O_PATH = 0o10000000;
const PERMISSIONS = 0o777;

/** Sets the mode of a unix socket on which this process listens. Throws if something else is at `path` now. */
export function setSocketMode(path: string, mode: number): void {
  const isSocket = (facts: Stats): boolean => facts.isSocket() && facts.nlink === 1;
  if (!changeOwn(path, isSocket, (handle) => chmodSync(handle, mode))) throw replaced(path);
}

/** Copies the owner and mode of `model` to a file that this process has just written. */
export function setOwnerAndMode(path: string, model: Pick<Stats, "uid" | "gid" | "mode">): void {
  const isFile = (facts: Stats): boolean => facts.isFile() && facts.nlink === 1;
  const isChanged = changeOwn(path, isFile, (handle) => {
    chmodSync(handle, model.mode & PERMISSIONS);
    chownSync(handle, model.uid, model.gid);
  });
  if (!isChanged) throw replaced(path);
}

/** Creates the folder and its missing parents with exactly this mode. An existing folder keeps its mode. */
export function makeFolder(path: string, mode: number): void {
  if (existsSync(path)) return;
  makeFolder(dirname(path), mode);
  // With `recursive`, it is no error if another process has created the folder just now.
  if (mkdirSync(path, { recursive: true, mode }) === undefined) return;
  const isFolder = (facts: Stats): boolean => facts.isDirectory();
  if (!changeOwn(path, isFolder, (handle) => chmodSync(handle, mode))) throw replaced(path);
}

/**
 * Calls `change` if the file at `path` belongs to this process's user and is as expected; otherwise returns false.
 * `handle` is a path that leads to the very file that was examined.
 */
function changeOwn(
  path: string,
  isExpected: (facts: Stats) => boolean,
  change: (handle: string) => void,
): boolean {
  const fd = openSync(path, O_PATH | constants.O_NOFOLLOW);
  try {
    const facts = fstatSync(fd);
    if (facts.uid !== process.geteuid?.() || !isExpected(facts)) return false;
    change(`/proc/self/fd/${fd}`);
    return true;
  } finally {
    closeSync(fd);
  }
}

function replaced(path: string): Error {
  return new Error(`another program has replaced ${path}, which Sojourn had just created`);
}
