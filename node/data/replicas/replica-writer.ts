/**
 * Writes the blocks of an arriving recovery point to a replica's files:
 *
 *    is there spare space? ──▶ old contents to the undo log, synced ──▶ new contents to the file
 */

import { statSync } from "node:fs";
import { dirname } from "node:path";
import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCKS_PER_MESSAGE_MAX } from "../../../protocol/limits.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { recycle } from "../../../storage/blocks/bulk-buffers.ts";
import type { FdBlockStore } from "../../../storage/blocks/fd-block-store.ts";
import { knownZeroes } from "../../../storage/blocks/zero-parts.ts";
import type { SpaceMeter } from "../../../storage/files/free-space.ts";
import { untilAnswering } from "../../../storage/files/hanging-disks.ts";
import type { UndoLog } from "../../../storage/logs/undo-log.ts";
import type { UndoStore } from "../../../storage/logs/undo-store.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { SummedStore } from "../../../storage/sums/summed-store.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import { BulkData } from "../attachment/bulk-data.ts";
import { openSummed, type WritableCopy } from "../attachment/copy-attachment.ts";
import { type Blocks, partsOf, writeBlocks } from "../transfer/copy.ts";
import { FlushBehind } from "../transfer/flush-behind.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import type { EditLog } from "./copy-edit.ts";

export type ReplicaWriterDeps = { room: Pick<ReceptionRoom, "meter" | "demand">; faults: FaultPoints };

/** `session` names the reservation in `room`. `onFailure` is called once, with the first error. */
type WriterOptions = { session: string; onFailure(error: unknown): Promise<void> };

/** A file system that is written to, and a folder on it. */
type Space = { folder: string; meter: SpaceMeter };

type OpenDisk = {
  file: SummedStore<FdBlockStore>;
  bulk: BulkData;
  /** Undefined for a device, which has all its space. */
  space: Space | undefined;
  undo?: { log: UndoLog; store: UndoStore; space: Space } | undefined;
};

/** At most this many bytes may have arrived and not be written yet. Beyond that, no more messages are read. */
const UNWRITTEN_BYTES_MAX = 32 << 20;
/** A run of zeroes of at least this length is only written where the replica has data. */
const LONG_ZEROES_BLOCKS = 64;
const NO_DATA = new Uint8Array(0);

export class ReplicaWriter {
  readonly #deps: ReplicaWriterDeps;
  readonly #options: WriterOptions;
  #disks: OpenDisk[] = [];
  /** The file systems being written to, by device number. */
  readonly #spaces = new Map<number, Space>();
  readonly #writing = new Set<Promise<void>>();
  /** Flushes now and then, so that a large recovery point leaves the page cache to this host's guests. */
  readonly #behind = new FlushBehind({
    flush: () => this.#flushFiles(),
    failed: (error) => void this.#fail(error),
  });
  #unwrittenBytes = 0;
  #failure: { error: unknown } | undefined;

  constructor(deps: ReplicaWriterDeps, options: WriterOptions) {
    this.#deps = deps;
    this.#options = options;
  }

  /** Per disk: the blocks that were overwritten. Empty if there are no undo logs. */
  get changed(): BlockBitmap[] {
    return this.#disks.flatMap(({ undo }) => (undo === undefined ? [] : [undo.log.blocks]));
  }

  open(files: readonly (WritableCopy & { sums: SumFile })[]): void {
    for (const each of files) {
      const space = statSync(each.path).isFile() ? this.#spaceOf(each.path) : undefined;
      const file = openSummed(each, each.sums);
      this.#disks.push({ file, bulk: new BulkData(file.file), space });
    }
  }

  /** Lets the writes pass these undo logs, which stay the caller's. A disk may have none. */
  useLogs(logs: readonly (EditLog | undefined)[]): void {
    for (const [vbd, disk] of this.#disks.entries()) {
      const { log, path } = logs[vbd] ?? {};
      disk.undo = log && { log, store: log.over(disk.file), space: this.#spaceOf(path!) };
    }
  }

  store(vbd: VbdIndex): BlockStore {
    return this.#disks[vbd]!.file;
  }

  /** Begins to write the blocks, and calls `written` afterwards. Resolves when more blocks may come. */
  async write(vbd: VbdIndex, { runs, zeroes, data }: Blocks, written?: () => Promise<void>): Promise<void> {
    const disk = this.#disks[vbd]!;
    const cleared: BlockRun[] = [];
    for (const run of zeroes) {
      if (run.count < LONG_ZEROES_BLOCKS) cleared.push(run);
      else
        for await (const { isZero, ...part } of knownZeroes(disk.file, run)) if (!isZero) cleared.push(part);
    }
    const bytes = data.length + cleared.reduce((sum, { count }) => sum + count * BLOCK_SIZE_BYTES, 0);
    try {
      await this.#claim(disk.space, data.length);
      await this.#claim(disk.undo?.space, bytes);
    } catch (error) {
      await this.#fail(error);
      throw error;
    }
    this.#unwrittenBytes += bytes;
    const writing: Promise<void> = this.#write(disk, { runs, zeroes: cleared, data })
      .then(written)
      .catch((error: unknown) => this.#fail(error))
      .finally(() => {
        this.#unwrittenBytes -= bytes;
        this.#writing.delete(writing);
      });
    this.#writing.add(writing);
    while (this.#unwrittenBytes > UNWRITTEN_BYTES_MAX) await Promise.race(this.#writing);
  }

  /** Makes a long run read as zero, and calls `written`. Parts that are holes already cost nothing. */
  async punch(vbd: VbdIndex, run: BlockRun, written: () => Promise<void>): Promise<void> {
    for await (const { isZero, ...part } of knownZeroes(this.store(vbd), run)) {
      for (const piece of isZero ? [] : partsOf(part, BLOCKS_PER_MESSAGE_MAX)) {
        this.refuseFailed();
        await this.write(vbd, { runs: [], zeroes: [piece], data: NO_DATA });
      }
    }
    await this.idle();
    await written();
  }

  refuseFailed(): void {
    if (this.#failure !== undefined) throw this.#failure.error;
  }

  /** Resolves when all blocks are written. Rejects if one could not be. */
  async idle(): Promise<void> {
    await Promise.all(this.#writing);
    this.refuseFailed();
  }

  /** Call this when the point has arrived. Resolves when all blocks are durable. */
  async flush(): Promise<void> {
    await this.idle();
    for (const { file } of this.#disks) file.acceptCompared();
    await this.#flushFiles();
  }

  /** Call this when the point was interrupted. Resolves when the written blocks are durable. Rejects if any was lost. */
  async flushWritten(): Promise<void> {
    await Promise.allSettled(this.#writing);
    await this.#flushFiles();
  }

  /** Makes later reads go to the disks. After a failed sync, the page cache has blocks that the disks lack. */
  async dropCached(): Promise<void> {
    await Promise.all(this.#disks.map(({ file }) => file.file.dropAllCached()));
  }

  /** Closes the replica's files. Idempotent. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#writing);
    await this.#behind.underWay;
    for (const { file, undo } of this.#disks.splice(0)) {
      await undo?.store.close();
      await file.close();
    }
  }

  async #write({ file, undo, bulk }: OpenDisk, blocks: Blocks): Promise<void> {
    await this.#deps.faults.point("destination-point-arriving");
    // One sync of the undo log is enough for the whole message.
    await undo?.store.save([...blocks.runs, ...blocks.zeroes]);
    await writeBlocks(undo?.store ?? file, blocks, (run, hasData) => {
      if (hasData) bulk.add(byteRangeOf(run, file.sizeBytes));
    });
    this.#behind.arrived(blocks.data.length, { isLast: false });
    recycle(blocks.data);
  }

  /** Throws DESTINATION_FULL unless `bytes` fit into the spare space. */
  async #claim(space: Space | undefined, bytes: number): Promise<void> {
    if (space === undefined) return;
    const { meter, folder } = space;
    if (meter.wouldMeasure(bytes)) {
      await this.idle();
      await untilAnswering([folder]);
    }
    while (!meter.take(bytes))
      await this.#deps.room.demand(bytes, { folder, arrival: this.#options.session });
  }

  #spaceOf(path: string): Space {
    const { dev } = statSync(path);
    const folder = dirname(path);
    const space = this.#spaces.get(dev) ?? {
      folder,
      meter: this.#deps.room.meter({ folder, arrival: this.#options.session }),
    };
    this.#spaces.set(dev, space);
    return space;
  }

  async #flushFiles(): Promise<void> {
    await Promise.all(this.#disks.map(({ file, bulk }) => bulk.flush(() => file.flush())));
  }

  async #fail(error: unknown): Promise<void> {
    if (this.#failure !== undefined) return;
    this.#failure = { error };
    await this.#options.onFailure(error);
  }
}
