/**
 * Tells a missing file from one that cannot be read. Only the first may count as empty or as deleted: after EIO, EMFILE
 * or EACCES, the data is probably still there. `existsSync` answers false for all of these.
 */

import { statSync } from "node:fs";
import { readdir } from "node:fs/promises";
import { errnoOf } from "../errors.ts";

/** Rethrows all errors but ENOENT. Use it as in `await stat(path).catch(unlessMissing)`. */
export function unlessMissing(error: unknown): undefined {
  if (errnoOf(error) !== "ENOENT") throw error;
}

/** Returns the names in a folder; none if it does not exist. Rejects if it cannot be read. */
export async function namesIn(folder: string): Promise<string[]> {
  return (await readdir(folder).catch(unlessMissing)) ?? [];
}

/** Whether the path leads to a file, device or folder. Throws if the system cannot tell. */
export function isPresent(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false }) !== undefined;
}

/** Whether the path is proven to lead nowhere. Never throws. */
export function isMissing(path: string): boolean {
  try {
    return !isPresent(path);
  } catch {
    // The file may be there. The caller's next use of it reports the error.
    return false;
  }
}
