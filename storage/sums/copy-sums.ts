/** Copies a disk's checksums along with the disk. Recomputing them from the copy would hide damage. */

import { setImmediate } from "node:timers/promises";
import { SumFile } from "./sum-file.ts";

/** Copies the checksums to a new file at `path`. The caller must seal and close the result. */
export async function copySums(from: SumFile, path: string): Promise<SumFile> {
  const copy = SumFile.create(path, { sizeBytes: from.sizeBytes, isZero: true });
  for (const run of from.storedIn({ start: 0, count: from.blockCount })) {
    copy.set(run.start, from.get(run));
    await setImmediate();
  }
  copy.forget(from.unknown);
  copy.damaged.union(from.damaged);
  return copy;
}
