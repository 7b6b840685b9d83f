/** Gives a copy of a disk the sums of the original. Computing them anew would make damage look right. */

import { setImmediate } from "node:timers/promises";
import { SumFile } from "./sum-file.ts";

/** The caller seals and closes the result. */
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
