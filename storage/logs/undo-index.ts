/** Finds the old contents of a block in the file of an undo log. */

import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import type { ByteFile } from "../files/byte-file.ts";
import type { PlacedRecord } from "./undo-record.ts";

/** Blocks whose contents lie one after the other in the file, from `at` on. */
type PlacedRun = BlockRun & { at: number };

export class UndoIndex {
  /** How many of the undo log's records were added to this index. */
  records = 0;
  /** Where the saved blocks are in the file. The runs never overlap, because an undo log saves each block only once. */
  readonly #runs: PlacedRun[] = [];
  #isSorted = true;

  add({ data, contentsAt }: PlacedRecord): void {
    let at = contentsAt;
    for (const { start, count } of data.runs()) {
      this.#runs.push({ start, count, at });
      at += count * BLOCK_SIZE_BYTES;
    }
    this.records += 1;
    this.#isSorted = false;
  }

  /** Reads the old contents of blocks that the log has saved. A block that is in no run was all zero, and reads as zero. */
  read(file: ByteFile, { start, count }: BlockRun, target: Uint8Array): void {
    if (!this.#isSorted) this.#runs.sort((a, b) => a.start - b.start);
    this.#isSorted = true;
    target.fill(0);
    const end = start + count;
    for (let index = this.#firstEndingAfter(start); index < this.#runs.length; index++) {
      const run = this.#runs[index]!;
      if (run.start >= end) break;
      const [from, to] = [Math.max(start, run.start), Math.min(end, run.start + run.count)];
      const part = target.subarray((from - start) * BLOCK_SIZE_BYTES, (to - start) * BLOCK_SIZE_BYTES);
      file.pread(run.at + (from - run.start) * BLOCK_SIZE_BYTES, part);
    }
  }

  #firstEndingAfter(block: number): number {
    let [low, high] = [0, this.#runs.length];
    while (low < high) {
      const middle = (low + high) >>> 1;
      const { start, count } = this.#runs[middle]!;
      if (start + count > block) high = middle;
      else low = middle + 1;
    }
    return low;
  }
}
