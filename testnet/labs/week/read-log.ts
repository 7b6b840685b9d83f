/** Counts what the daemons read of raw disks, and tells a whole read from one of the changes. */

import { readFileSync, writeFileSync } from "node:fs";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { Run } from "./writers.ts";

export type Read = { path: string; offset: number; length: number; isCheck: boolean };

/**
 * The guest writes these blocks of its first disk before the first step, and never again. They come first, because a
 * comparison of a few changes also reads the blocks between those.
 */
export const RESTING: Run = { first: 0, count: 32 };

export class ReadLog {
  /** The environment of a process whose reads are logged. */
  readonly env: Record<string, string>;
  readonly #path: string;
  #takenBytes = 0;

  constructor(path: string) {
    this.#path = path;
    writeFileSync(path, "");
    this.env = { NODE_OPTIONS: `--import=${new URL("read-probe.ts", import.meta.url)}`, WEEK_READ_LOG: path };
  }

  /** Returns the reads since the last call. */
  take(): Read[] {
    const log = readFileSync(this.#path);
    const end = log.lastIndexOf("\n") + 1;
    const lines = log.toString("utf8", this.#takenBytes, end).split("\n").slice(0, -1);
    this.#takenBytes = end;
    return lines.map((line) => JSON.parse(line) as Read);
  }
}

export function bytesIn(reads: readonly Read[]): number {
  return reads.reduce((sum, { length }) => sum + length, 0);
}

/** Whether these reads of one file cover all resting blocks. Those of checks do not count. */
export function isWhole(reads: readonly Read[]): boolean {
  const offsets = Array.from(
    { length: RESTING.count },
    (_, index) => (RESTING.first + index) * BLOCK_SIZE_BYTES,
  );
  return offsets.every((at) =>
    reads.some(({ offset, length, isCheck }) => !isCheck && offset <= at && at < offset + length),
  );
}
