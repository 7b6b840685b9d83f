/** The sums of one slice of a disk: the unit in which a check reads, compares, pauses and resumes. */

import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun } from "../../../protocol/units.ts";
import { decodeSums, encodeSums, SUM_UNKNOWN, SUM_ZERO } from "../../../storage/sums/block-sum.ts";
import type { SumReader } from "../../../storage/sums/sum-reader.ts";

/** Sums are held, and sent, only for the regions of 1 MiB that have data. */
export const REGION_BLOCKS = 256;
export const REGION_BYTES = REGION_BLOCKS * BLOCK_SIZE_BYTES;
/** A slice has at most this many regions with data. */
export const SLICE_REGIONS_MAX = 256;
/** With its holes, a slice is at most 16 GiB long. A bitmap of it then fits into one frame. */
export const SLICE_BLOCKS_MAX = 1 << 22;

const ZERO_REGION = new Uint32Array(REGION_BLOCKS).fill(SUM_ZERO);

export type EncodedSlice = BlockRun & { regions: [start: BlockIndex, sums: string][] };

export class Slice {
  readonly start: BlockIndex;
  count: number;
  /** The checksums of each region, keyed by the region's first block. */
  readonly #regions = new Map<BlockIndex, Uint32Array>();

  /** All blocks are zero at first. */
  constructor({ start, count }: BlockRun) {
    this.start = start;
    this.count = count;
  }

  /** Reads checksums from the start of `run`. Stops after `regionsMax` regions with data. */
  static async read(
    reader: SumReader,
    run: BlockRun,
    { regionsMax, signal }: { regionsMax: number; signal: AbortSignal },
  ): Promise<Slice> {
    const slice = new Slice(run);
    for await (const { start, sums } of reader.read(run)) {
      signal.throwIfAborted();
      if (sums !== undefined && !slice.add(start, sums, regionsMax)) break;
    }
    return slice;
  }

  static decode({ regions, ...run }: EncodedSlice): Slice {
    const slice = new Slice(run);
    for (const [start, sums] of regions) slice.add(start, decodeSums(Buffer.from(sums, "base64")), Infinity);
    return slice;
  }

  get end(): BlockIndex {
    return this.start + this.count;
  }

  /** The regions that contain data. */
  get regions(): BlockRun[] {
    return [...this.#regions.keys()]
      .filter((start) => start < this.end)
      .map((start) => ({ start, count: Math.min(REGION_BLOCKS, this.end - start) }));
  }

  get dataBytes(): number {
    return this.regions.reduce((sum, { count }) => sum + count * BLOCK_SIZE_BYTES, 0);
  }

  /** Adds sums in ascending order. Ends the slice, and returns false, where it would exceed `regionsMax`. */
  add(start: BlockIndex, sums: Uint32Array, regionsMax: number): boolean {
    for (let done = 0; done < sums.length; ) {
      const at = (start + done) % REGION_BLOCKS;
      const first = start + done - at;
      if (!this.#regions.has(first)) {
        if (this.#regions.size >= regionsMax) {
          this.count = first - this.start;
          return false;
        }
        this.#regions.set(first, ZERO_REGION.slice());
      }
      this.#regions.get(first)!.set(sums.subarray(done, done + REGION_BLOCKS - at), at);
      done += REGION_BLOCKS - at;
    }
    return true;
  }

  sumOf(block: BlockIndex): number {
    const at = block % REGION_BLOCKS;
    return this.#regions.get(block - at)?.[at] ?? SUM_ZERO;
  }

  /** Returns the checksums of a run of blocks. The run must lie within one region. */
  sumsOf({ start, count }: BlockRun): Uint32Array {
    const at = start % REGION_BLOCKS;
    return (this.#regions.get(start - at) ?? ZERO_REGION).subarray(at, at + count);
  }

  /** Returns the blocks that both slices cover, and whose sums differ, in ascending order. */
  differing(other: Slice): BlockIndex[] {
    const end = Math.min(this.end, other.end);
    const starts = new Set([...this.#regions.keys(), ...other.#regions.keys()]);
    const blocks: BlockIndex[] = [];
    for (const start of [...starts].sort((a, b) => a - b)) {
      const [ours, theirs] = [
        this.#regions.get(start) ?? ZERO_REGION,
        other.#regions.get(start) ?? ZERO_REGION,
      ];
      for (let at = 0; at < REGION_BLOCKS && start + at < end; at++)
        if (ours[at] !== theirs[at]) blocks.push(start + at);
    }
    return blocks;
  }

  /** Returns the blocks that `read` could not read. */
  unreadable(): BlockIndex[] {
    return this.regions
      .filter((run) => this.sumsOf(run).includes(SUM_UNKNOWN))
      .flatMap((run) =>
        [...this.sumsOf(run)].flatMap((sum, at) => (sum === SUM_UNKNOWN ? [run.start + at] : [])),
      );
  }

  encode(): EncodedSlice {
    const regions = this.regions.flatMap((run): EncodedSlice["regions"] => {
      const sums = this.sumsOf(run);
      if (sums.every((sum) => sum === SUM_ZERO)) return [];
      return [[run.start, Buffer.from(encodeSums(sums)).toString("base64")]];
    });
    return { start: this.start, count: this.count, regions };
  }
}
