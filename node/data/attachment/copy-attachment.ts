/**
 * The copies of a VM's disks at the destination, while the VM still runs at its source: plain files or devices that no
 * guest can reach. The source sends blocks in order, so a received block always replaces the one that is there.
 */

import { statSync } from "node:fs";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockRun, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { DeviceBlockStore } from "../../../storage/blocks/device-block-store.ts";
import type { FdBlockStore } from "../../../storage/blocks/fd-block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { reservedBytesOf } from "../../../storage/blocks/reserved-space.ts";
import { UnflushedBlocks } from "../../../storage/blocks/unflushed-blocks.ts";
import { writeMarkOf } from "../../../storage/files/file-identity.ts";
import { type NamedFile, usedPath } from "../../../storage/files/held-file.ts";
import type { WritableFile } from "../../../storage/files/writable-file.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";
import { writeBlocks } from "../transfer/copy.ts";
import type { ArrivalCounts, ArrivedBlocks, Copies } from "./attachment.ts";
import { BulkData } from "./bulk-data.ts";

/**
 * The file or device of a disk's copy. `isQcow2`: the file is a qcow2 image, and may be shorter than `sizeBytes`.
 * `layer`: the name of its backing file. `withFormats` sets both.
 */
export type CopyFile = NamedFile & { sizeBytes: number; isQcow2?: true; layer?: string };
/**
 * Called before received blocks are written, with their size in bytes. If the promise rejects, the blocks are not
 * written.
 */
type Arriving = (bytes: number) => Promise<void>;
/** Keeps the old contents of blocks. They are overwritten only when `save` has resolved. */
type Undo = {
  save(vbd: VbdIndex, store: BlockStore, runs: readonly BlockRun[]): Promise<void>;
  close(): Promise<void>;
};
type CopyOptions = { arriving?: Arriving; undo?: Undo | undefined };

/** A copy that the gate lets us overwrite (architecture.md rule 11). */
export type WritableCopy = CopyFile & { held: WritableFile };

/** Opens the held file or device, or else the one at `path`, for reading. Fails if its size differs from `sizeBytes`. */
export function openCopy(file: CopyFile): FdBlockStore {
  return openHeld(file, true);
}

/** Like `openCopy`, for writing. */
export function openWritable(file: WritableCopy): FdBlockStore {
  return openHeld(file, false);
}

/** Opens a disk for its guest, or a file that the caller has just created. `test/import-rules.ts` lists who may. */
export function openUngated(file: CopyFile): FdBlockStore {
  return openHeld(file, false);
}

function openHeld(file: CopyFile, readOnly: boolean): FdBlockStore {
  const store = openAt(usedPath(file), file, readOnly);
  if (file.held === undefined || store.isAt(file.held.link)) return store;
  // Another file has just taken this path. Open the held file through its descriptor instead.
  void store.close();
  return openAt(file.held.link, file, readOnly);
}

/** Opens a copy, with its checksums, to receive blocks. Damage does not fail reads, which only serve comparisons. */
export function openSummed(file: WritableCopy, sums: SumFile): SummedStore<FdBlockStore> {
  return new SummedStore(openWritable(file), sums, { what: file.path, onDamage: "note", fillsUnknown: true });
}

function openAt(path: string, { sizeBytes, isQcow2, layer }: CopyFile, readOnly: boolean): FdBlockStore {
  const Store = !isQcow2 && statSync(path).isBlockDevice() ? DeviceBlockStore : FileBlockStore;
  const store = isQcow2
    ? Qcow2FileStore.open(path, { sizeBytes, readOnly, layer })
    : Store.open(path, { sizeBytes, readOnly });
  if (!readOnly && reservedBytesOf(store.link, { isQcow2 }) > 0) store.keepReserved();
  return store;
}

export class CopyAttachment implements Copies {
  readonly #stores: readonly FdBlockStore[];
  readonly #summed: readonly SummedStore[] | undefined;
  readonly #unflushed: readonly UnflushedBlocks[];
  readonly #bulk: readonly BulkData[];
  readonly #arriving: Arriving | undefined;
  readonly #undo: Undo | undefined;
  readonly #arrivals = new Set<Promise<void>>();
  /** Set while arriving blocks have to wait. Never rejects. */
  #held: Promise<unknown> | undefined;

  private constructor(
    stores: readonly FdBlockStore[],
    summed: readonly SummedStore[] | undefined,
    { arriving, undo }: CopyOptions,
  ) {
    this.#summed = summed;
    this.#stores = stores;
    this.#arriving = arriving;
    this.#undo = undo;
    this.#unflushed = stores.map(({ sizeBytes }) => new UnflushedBlocks(blockCountOf(sizeBytes)));
    this.#bulk = stores.map((store) => new BulkData(store));
  }

  /** Opens the files for reading. */
  static open(files: readonly CopyFile[]): CopyAttachment {
    return CopyAttachment.of(files.map((file) => openCopy(file)));
  }

  /** Takes over stores that are open already. */
  static of(stores: readonly FdBlockStore[]): CopyAttachment {
    return new CopyAttachment(stores, undefined, {});
  }

  /** Opens the files, with their checksums, to receive blocks. Closes the gate's handles, which `held` has per file. */
  static overwriting(
    files: readonly CopyFile[],
    held: readonly WritableFile[],
    { sums, ...options }: CopyOptions & { sums: readonly SumFile[] },
  ): CopyAttachment {
    try {
      const summed = files.map((file, vbd) => openSummed({ ...file, held: held[vbd]! }, sums[vbd]!));
      return new CopyAttachment(
        summed.map(({ file }) => file),
        summed,
        options,
      );
    } finally {
      for (const file of held) file.close();
    }
  }

  store(vbd: VbdIndex): BlockStore {
    return (this.#summed ?? this.#stores)[vbd]!;
  }

  /** See `SummedStore.acceptCompared`. */
  acceptCompared(): void {
    for (const store of this.#summed ?? []) store.acceptCompared();
  }

  /** Per disk: a path that leads to the open copy, whatever has happened to its name. */
  get links(): readonly string[] {
    return this.#stores.map(({ link }) => link);
  }

  arrive(vbd: VbdIndex, blocks: ArrivedBlocks): Promise<void> {
    if (this.#held !== undefined) return this.#held.then(() => this.arrive(vbd, blocks));
    const arrival = this.#write(vbd, blocks).finally(() => this.#arrivals.delete(arrival));
    this.#arrivals.add(arrival);
    return arrival;
  }

  /** Holds arriving blocks back while `work` runs. Also returns the disks that another program has written to meanwhile. */
  watch<T>(work: () => Promise<T>): Promise<{ result: T; written: VbdIndex[] }> {
    const marks = (): Promise<string[]> =>
      Promise.all(this.links.map((link) => writeMarkOf(link, { isFlushed: false })));
    const watching = Promise.allSettled([this.#held, ...this.#arrivals]).then(async () => {
      const before = await marks();
      const result = await work();
      return { result, written: (await marks()).flatMap((mark, vbd) => (mark === before[vbd] ? [] : [vbd])) };
    });
    const held: Promise<unknown> = Promise.allSettled([watching]).then(() => {
      if (this.#held === held) this.#held = undefined;
    });
    this.#held = held;
    return watching;
  }

  async #write(vbd: VbdIndex, blocks: ArrivedBlocks): Promise<void> {
    await this.#arriving?.(blocks.data.length);
    const store = this.store(vbd);
    await this.#undo?.save(vbd, store, [...blocks.runs, ...blocks.zeroes]);
    await writeBlocks(store, blocks, (run, hasData) => {
      this.#unflushed[vbd]!.add(run);
      if (hasData) this.#bulk[vbd]!.add(byteRangeOf(run, store.sizeBytes));
    });
  }

  async flush(): Promise<void> {
    await Promise.all(
      this.#stores.map((store, vbd) =>
        this.#bulk[vbd]!.flush(() => this.#unflushed[vbd]!.flush(() => store.flush())),
      ),
    );
  }

  /** Per disk: the blocks that were written but not flushed to disk yet. A loss of power would lose them. */
  unflushed(): readonly BlockBitmap[] {
    return this.#unflushed.map((vbd) => vbd.blocks());
  }

  missing(): readonly BlockBitmap[] {
    return this.#stores.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
  }

  counts(): ArrivalCounts {
    return { pushed: 0, pulled: 0, superseded: 0, late: 0 };
  }

  waitedFor(): readonly [] {
    return [];
  }

  /**
   * Always empty: if a copy does not fit on the file system, the migration ends instead of waiting for space, and the
   * VM stays at its source.
   */
  waitForSpace(): readonly [] {
    return [];
  }

  stopWaiting(): void {}

  async close(): Promise<void> {
    await this.#undo?.close();
    await Promise.all(this.#stores.map((store) => store.close()));
  }
}
