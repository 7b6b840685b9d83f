/**
 * Records where LevelDB's write-ahead logs end before a write, so that the remains of a failed write can be cut off.
 *
 * Otherwise LevelDB would append later records after half a record, and drop them at its next start, although they
 * were synced and acknowledged. Cutting the remains off undoes the failed write, and needs no space on the disk.
 */
import { readdirSync, statSync } from "node:fs";
import { open } from "node:fs/promises";
import { join } from "node:path";

export class LogEnds {
  readonly #folder: string;
  readonly #sizes: ReadonlyMap<string, number>;

  private constructor(folder: string, sizes: ReadonlyMap<string, number>) {
    this.#folder = folder;
    this.#sizes = sizes;
  }

  /**
   * Records where each log in `folder` ends now; no write may be in progress. Synchronous on purpose: it takes
   * microseconds, and a frozen guest may be waiting for the write that follows.
   */
  static of(folder: string): LogEnds {
    return new LogEnds(folder, sizesOf(folder));
  }

  /** Total size of the logs. LevelDB reads all of them when it opens the database. */
  get totalBytes(): number {
    return this.#sizes.values().reduce((sum, size) => sum + size, 0);
  }

  /** Cuts each log back to where it ended before the write. Durable when it completes; may be repeated. */
  async restore(): Promise<void> {
    for (const [name, size] of sizesOf(this.#folder)) {
      // A log that had no size before was created during the write, so cut all of it off.
      const before = this.#sizes.get(name) ?? 0;
      if (size <= before) continue;
      const file = await open(join(this.#folder, name), "r+");
      try {
        await file.truncate(before);
        await file.sync();
      } finally {
        await file.close();
      }
    }
  }
}

function sizesOf(folder: string): Map<string, number> {
  const sizes = new Map<string, number>();
  for (const name of readdirSync(folder)) {
    if (!/^\d+\.log$/.test(name)) continue;
    // LevelDB removes a log once its records are in a table. That may have happened just now, so the file may be
    // gone.
    const size = statSync(join(folder, name), { throwIfNoEntry: false })?.size;
    if (size !== undefined) sizes.set(name, size);
  }
  return sizes;
}
