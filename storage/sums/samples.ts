/**
 * Recognises a disk by the checksums of a few of its blocks. Zeroes look alike on all disks, so blocks with data are
 * looked for. Some empty blocks are sampled too: other data may leave the few blocks of a sparse disk as they are.
 */

import { randomInt } from "node:crypto";
import { constants } from "node:fs";
import { type FileHandle, open, stat } from "node:fs/promises";
import { BLOCK_SIZE_BYTES, type BlockIndex, blockCountOf } from "../../protocol/units.ts";
import { LABEL_BYTES, volumeLabelIn } from "../blocks/volume-label.ts";
import { errnoOf } from "../errors.ts";
import { alignedBuffer } from "../files/aligned-buffer.ts";
import { linuxCalls } from "../files/linux.ts";
import { sizeOfPath } from "../files/path-size.ts";
import { allDone } from "../queues.ts";
import { SUM_UNKNOWN, SUM_ZERO, sumOf } from "./block-sum.ts";

/** At most this many blocks with data are sampled, and as many empty ones. */
export const SAMPLES_MAX = 64;
/** More readers would occupy the threads that serve the guests. */
const READERS = 2;

export type Sample = [block: BlockIndex, sum: number];

/** Returns at most `SAMPLES_MAX` of the samples, from all parts of the disk. */
function spread(samples: readonly Sample[]): Sample[] {
  const step = Math.max(1, samples.length / SAMPLES_MAX);
  const sorted = samples.toSorted(([one], [other]) => one - other);
  return Array.from(
    { length: Math.min(SAMPLES_MAX, sorted.length) },
    (_, at) => sorted[Math.floor(at * step)]!,
  );
}

export class SampleReader {
  readonly #file: FileHandle;
  readonly #blockCount: number;

  private constructor(file: FileHandle, sizeBytes: number) {
    this.#file = file;
    this.#blockCount = blockCountOf(sizeBytes);
  }

  /** Runs `work` with a reader of the file or device. */
  static async with<T>(path: string, work: (reader: SampleReader) => Promise<T>): Promise<T> {
    // A device's page cache does not see the writes of a guest that uses direct I/O.
    const direct = (await stat(path)).isBlockDevice() && linuxCalls() !== undefined ? constants.O_DIRECT : 0;
    const file = await open(path, constants.O_RDONLY | direct);
    try {
      return await work(new SampleReader(file, sizeOfPath(path)));
    } finally {
      await file.close();
    }
  }

  /** Returns the present samples of these blocks. Leaves out those after the end. An unreadable one has `SUM_UNKNOWN`. */
  async read(blocks: readonly BlockIndex[]): Promise<Sample[]> {
    const samples: Sample[] = [];
    const unread = [...new Set(blocks)].filter((block) => block < this.#blockCount).values();
    const read = async (): Promise<void> => {
      const buffer = alignedBuffer(BLOCK_SIZE_BYTES);
      for (const block of unread) {
        const bytes = await this.#bytesAt(block * BLOCK_SIZE_BYTES, buffer);
        samples.push([block, bytes === undefined ? SUM_UNKNOWN : sumOf(bytes)]);
      }
    };
    await allDone(Array.from({ length: READERS }, read));
    return samples.sort(([one], [other]) => one - other);
  }

  /** Samples the disk. Prefers the blocks of `before`, which are known to have data, and may be cached. */
  async take(before: readonly Sample[] = []): Promise<Sample[]> {
    if (this.#blockCount === 0) return [];
    const samples = new Map(await this.read([0, ...before.map(([block]) => block)]));
    const withData = (): Sample[] =>
      [...samples].filter(([, sum]) => sum !== SUM_ZERO && sum !== SUM_UNKNOWN);
    const add = async (blocks: readonly BlockIndex[]): Promise<void> => {
      for (const [block, sum] of await this.read(blocks.filter((each) => !samples.has(each))))
        samples.set(block, sum);
    };
    if (samples.size < SAMPLES_MAX) await add(this.#randomBlocks());
    if (withData().length < SAMPLES_MAX) await add(await this.#dataFrom(this.#randomBlocks()));
    // A device does not tell where its data is, but file systems fill a disk from its start.
    if (withData().length < SAMPLES_MAX)
      await add(this.#randomBlocks().map((block, at) => block >>> (at % 16)));
    const empty = [...samples].filter(([, sum]) => sum === SUM_ZERO);
    return [...spread(withData()), ...spread(empty)];
  }

  /** See `volumeLabelIn`. */
  async label(): Promise<string | undefined> {
    const head = await this.#bytesAt(0, alignedBuffer(LABEL_BYTES));
    return head && volumeLabelIn(head);
  }

  #randomBlocks(): BlockIndex[] {
    return Array.from({ length: SAMPLES_MAX }, () => randomInt(this.#blockCount));
  }

  /** Moves each block that lies in a hole of a file to the next data. */
  async #dataFrom(blocks: readonly BlockIndex[]): Promise<BlockIndex[]> {
    const found: BlockIndex[] = [];
    for (const block of blocks.toSorted((one, other) => one - other)) {
      // Go on after the last block, so that a long hole leads to many blocks of the data after it.
      const from = Math.max(block, (found.at(-1) ?? -1) + 1);
      const offset = await linuxCalls()
        ?.seekDataLater(this.#file.fd, from * BLOCK_SIZE_BYTES)
        // A device knows no holes.
        .catch(() => from * BLOCK_SIZE_BYTES);
      if (offset === undefined) break;
      found.push(Math.floor(offset / BLOCK_SIZE_BYTES));
    }
    return found;
  }

  /** Returns undefined if the medium cannot read the bytes. */
  async #bytesAt(position: number, buffer: Uint8Array): Promise<Uint8Array | undefined> {
    try {
      return buffer.subarray(0, (await this.#file.read(buffer, { position })).bytesRead);
    } catch (error) {
      if (errnoOf(error) === "EIO" || errnoOf(error) === "ENODATA") return undefined;
      throw error;
    }
  }
}
