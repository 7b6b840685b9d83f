/**
 * Options, files and functions for all tests of `DirtyLog`, the durable record of the blocks that a guest has
 * written. The log is small, and its file can crash.
 */

import type { DirtyLog, DirtyLogOpening } from "../../../storage/logs/dirty-log.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { Random } from "../random.ts";

export const OPTIONS = {
  blockCount: 100,
  generation: 3,
  bootId: "boot-1",
  regionBlocks: 8,
  activeRegionsMax: 4,
};
export const NEXT_BOOT = { ...OPTIONS, bootId: "boot-2" };

export const newFile = (): CrashingByteFile => new CrashingByteFile(new Random(1));

/** Returns the result of `call`, or false if a crash cut it short. */
export function attempt(call: () => boolean): boolean {
  try {
    return call();
  } catch {
    return false;
  }
}

export function trusted(opening: DirtyLogOpening): DirtyLog {
  if (!opening.trusted) throw new Error(`not trusted: ${opening.reason}`);
  return opening.log;
}
