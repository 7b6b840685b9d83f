/** Finds the old contents of a block in the file of an undo log. */

import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { SUM_UNKNOWN, SUM_ZERO } from "../sums/block-sum.ts";
import type { PlacedRecord } from "./undo-record.ts";

/** Blocks of one record. `before`: how many blocks precede them in its contents. Blocks of zeroes have no record. */
type PlacedRun = BlockRun & { record: Pick<PlacedRecord, "contentsAt" | "sums"> | undefined; before: number };

/** Where the old contents of a run of blocks go, and their checksums. The last block of `contents` may be short. */
export type Overlaid = { contents?: Uint8Array; sums?: Uint32Array | undefined };

export class UndoIndex {
  /** How many of the undo log's records were added to this index. */
  records = 0;
  /** Where the saved blocks are in the file. The runs never overlap, because an undo log saves each block only once. */
  readonly #runs: PlacedRun[] = [];
  #isSorted = true;

  add({ data, zeroes, contentsAt, sums }: PlacedRecord): void {
    const record = { contentsAt, sums };
    let before = 0;
    for (const { start, count } of data.runs()) {
      this.#runs.push({ start, count, record, before });
      before += count;
    }
    for (const { start, count } of zeroes.runs())
      this.#runs.push({ start, count, record: undefined, before: 0 });
    this.records += 1;
    this.#isSorted = false;
  }

  /** Puts in those blocks of the run that the log has saved, and leaves the others as they are. */
  overlay(file: ByteFile, { start, count }: BlockRun, { contents, sums }: Overlaid): void {
    if (!this.#isSorted) this.#runs.sort((a, b) => a.start - b.start);
    this.#isSorted = true;
    for (let index = this.#firstEndingAfter(start); index < this.#runs.length; index++) {
      const run = this.#runs[index]!;
      const [from, to] = [Math.max(0, run.start - start), Math.min(count, run.start + run.count - start)];
      if (from >= count) break;
      const { record } = run;
      const first = run.before + start + from - run.start;
      const target = contents?.subarray(from * BLOCK_SIZE_BYTES, to * BLOCK_SIZE_BYTES);
      if (record === undefined) target?.fill(0);
      else if (target !== undefined) file.pread(record.contentsAt + first * BLOCK_SIZE_BYTES, target);
      if (sums === undefined) continue;
      for (let at = from; at < to; at++)
        sums[at] = record === undefined ? SUM_ZERO : (record.sums[first + at - from] ?? SUM_UNKNOWN);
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
