/** Finds the old contents of a block in the file of an undo log. */

import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { encodeSums, SUM_UNKNOWN, SUM_ZERO } from "../sums/block-sum.ts";
import type { PlacedRecord } from "./undo-record.ts";

/** Blocks whose contents lie one after the other in the file, from `at` on. */
type PlacedRun = BlockRun & { at: number; sumsAt: number | undefined };

const SUM_BYTES = 4;

export class UndoIndex {
  /** How many of the undo log's records were added to this index. */
  records = 0;
  /** Where the saved blocks are in the file. The runs never overlap, because an undo log saves each block only once. */
  readonly #runs: PlacedRun[] = [];
  #isSorted = true;

  add({ data, contentsAt, sums, sumsAt }: PlacedRecord): void {
    let before = 0;
    for (const { start, count } of data.runs()) {
      const at = contentsAt + before * BLOCK_SIZE_BYTES;
      this.#runs.push({
        start,
        count,
        at,
        sumsAt: sums.length > 0 ? sumsAt + before * SUM_BYTES : undefined,
      });
      before += count;
    }
    this.records += 1;
    this.#isSorted = false;
  }

  /** Reads the old contents of blocks that the log has saved. A block that is in no run was all zero, and reads as zero. */
  read(file: ByteFile, wanted: BlockRun, target: Uint8Array): void {
    target.fill(0);
    for (const { run, skipped, from, to } of this.#partsOf(wanted))
      file.pread(
        run.at + skipped * BLOCK_SIZE_BYTES,
        target.subarray(from * BLOCK_SIZE_BYTES, to * BLOCK_SIZE_BYTES),
      );
  }

  /** Returns the saved checksums of the wanted blocks. */
  sums(file: ByteFile, wanted: BlockRun): Uint32Array {
    const sums = new Uint32Array(wanted.count).fill(SUM_ZERO);
    for (const { run, skipped, from, to } of this.#partsOf(wanted)) {
      if (run.sumsAt === undefined) sums.fill(SUM_UNKNOWN, from, to);
      else file.pread(run.sumsAt + skipped * SUM_BYTES, encodeSums(sums.subarray(from, to)));
    }
    return sums;
  }

  /** Yields the runs that overlap a range. `from` and `to` are relative to the range, `skipped` to `run`. */
  *#partsOf({
    start,
    count,
  }: BlockRun): Generator<{ run: PlacedRun; skipped: number; from: number; to: number }> {
    if (!this.#isSorted) this.#runs.sort((a, b) => a.start - b.start);
    this.#isSorted = true;
    const end = start + count;
    for (let index = this.#firstEndingAfter(start); index < this.#runs.length; index++) {
      const run = this.#runs[index]!;
      if (run.start >= end) break;
      const [from, to] = [Math.max(start, run.start), Math.min(end, run.start + run.count)];
      yield { run, skipped: from - run.start, from: from - start, to: to - start };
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
