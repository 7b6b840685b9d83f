/**
 * Keeps the old contents of the blocks that were overwritten in a replica since its last complete recovery point. With
 * this log, the replica can roll back to that point, even after a loss of power in the middle of the next one.
 *
 *    for up to 16 MiB of blocks:   read old contents ─▶ append a record ─▶ fdatasync ─▶ write new contents
 *
 * Writes that come while a record is being synced share the next one. A new write is issued only after the record with
 * the old contents is on disk. So at most the last record can be torn, and the blocks of a torn one were not
 * overwritten.
 *
 * A record that is on disk gets a seal: an empty record after it, which the next record replaces. So a record that is
 * damaged later is not the last one, and is not cut off as torn.
 *
 * A block that cannot be read is saved as zeroes, with a checksum that shows the loss. The write goes on, which often
 * heals the drive's sector, and only the older points lack that block.
 *
 * `rollBack` restores the last records first and cuts them off the file, because the restored blocks may need the space.
 */

import { randomBytes } from "node:crypto";
import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf, byteRangeOf } from "../../protocol/units.ts";
import type { BlockStore } from "../blocks/block-store.ts";
import { runsIn } from "../blocks/replaced-blocks.ts";
import { readAround } from "../blocks/unreadable.ts";
import { type KnownRun, knownZeroes, zeroParts } from "../blocks/zero-parts.ts";
import { isUnreadable, StorageError } from "../errors.ts";
import { type ByteFile, FdByteFile, syncDirectoryOf } from "../files/byte-file.ts";
import { SerialQueue } from "../queues.ts";
import { crc32, SUM_MIN, SUM_UNKNOWN } from "../sums/block-sum.ts";
import type { SumFile } from "../sums/sum-file.ts";
import { SummedStore } from "../sums/summed-store.ts";
import { type Overlaid, UndoIndex } from "./undo-index.ts";
import {
  encodeUndoHeader,
  headerBytesOf,
  LOG_ID_BYTES,
  type PlacedRecord,
  RECORD_UNIT_BYTES,
  readUndoHeader,
} from "./undo-record.ts";
import { type OldContents, UndoStore } from "./undo-store.ts";

/** One record holds the contents of at most this many blocks: 16 MiB. */
const RECORD_BLOCKS_MAX = 4096;
/**
 * Blocks are read and written in pieces of this size: 1 MiB. In a longer run, holes are looked up first, and are not
 * read.
 */
const PIECE_BLOCKS = 256;
/** How much a roll-back restores before it flushes the copy and shortens the log. */
const RESTORED_BYTES_MAX = 64 << 20;

export type UndoFile = ByteFile & Required<Pick<ByteFile, "resize">>;

/** The store from which old contents are read before they are saved in the log. */
type OldSource = Pick<BlockStore, "sizeBytes" | "read"> & Partial<Pick<UndoSegment, "sums">>;

/** Blocks that the next record will have. */
type Batch = { runs: KnownRun[]; dataBlocks: number; saved: Promise<void> };

/** The old contents of some blocks, for readers of an older recovery point of a replica. */
export interface UndoSegment {
  /**
   * The blocks whose old contents are here. The set grows, and callers must not change it. It may be shorter than the
   * disk.
   */
  readonly blocks: BlockBitmap;
  /** Reads the blocks' old contents. The whole run must be in `blocks`. */
  read(run: BlockRun, target: Uint8Array): void;
  /** Returns the blocks' old checksums. The whole run must be in `blocks`. */
  sums(run: BlockRun): Uint32Array;
  /** Puts in the old contents and checksums of those blocks of the run that are in `blocks`. */
  overlay(run: BlockRun, target: Overlaid): void;
}

export class UndoLog implements OldContents, UndoSegment {
  readonly #file: UndoFile;
  readonly #stores: UndoStore[] = [];
  /** Blocks whose old contents are in the log. */
  readonly #saved: BlockBitmap;
  /** Where each record begins. */
  readonly #starts: number[] = [];
  #end = 0;
  #id = "";
  /** Finds a block's old contents in the file. */
  #index = new UndoIndex();
  /** The batch to which blocks can still be added. */
  #open: Batch | undefined;
  /** Operations on the file run one at a time. */
  readonly #queue = new SerialQueue();

  private constructor(file: UndoFile, blockCount: number) {
    this.#file = file;
    this.#saved = new BlockBitmap(blockCount);
  }

  /**
   * Opens the log in `path`, or creates it. A log left by a killed daemon is continued. Throws `STORAGE_CORRUPT` if the
   * header of a complete record is damaged; the replica then has to be compared block by block.
   */
  static async open(path: string, { sizeBytes }: { sizeBytes: number }): Promise<UndoLog> {
    const file = openOrCreate(path);
    try {
      return await UndoLog.load(file, { sizeBytes });
    } catch (error) {
      await file.close();
      throw error;
    }
  }

  /** Like `open`, with an open file. */
  static async load(file: UndoFile, { sizeBytes }: { sizeBytes: number }): Promise<UndoLog> {
    const log = new UndoLog(file, blockCountOf(sizeBytes));
    const isSealed = await log.#readRecords().catch(asCorrupt);
    await file.resize(log.#end + (isSealed ? RECORD_UNIT_BYTES : 0));
    // A killed daemon may have left its last record in the page cache only.
    await file.fdatasync();
    if (!isSealed) log.#seal();
    return log;
  }

  /** Opens a log only to read it. Changes nothing in the file. */
  static async inspect(file: UndoFile, { sizeBytes }: { sizeBytes: number }): Promise<UndoLog> {
    const log = new UndoLog(file, blockCountOf(sizeBytes));
    await log.#readRecords().catch(asCorrupt);
    return log;
  }

  /** How many blocks have their old contents in the log. */
  get savedBlocks(): number {
    return this.#saved.population;
  }

  get blocks(): BlockBitmap {
    return this.#saved;
  }

  read(run: BlockRun, target: Uint8Array): void {
    assert(this.has(run), "blocks that the log has");
    this.overlay(run, { contents: target });
  }

  sums(run: BlockRun): Uint32Array {
    assert(this.has(run), "blocks that the log has");
    const sums = new Uint32Array(run.count);
    this.overlay(run, { sums });
    return sums;
  }

  overlay(run: BlockRun, target: Overlaid): void {
    // Most logs are never read, so they get no index before a block is wanted.
    if (this.#saved.next(Math.min(run.start, this.#saved.blockCount), run.start + run.count) === undefined)
      return;
    while (this.#index.records < this.#starts.length) {
      const record = readUndoHeader(this.#file, this.#starts[this.#index.records]!);
      if (record === undefined) throw corrupt(this.#index.records);
      this.#index.add(record);
    }
    this.#index.overlay(this.#file, run, target);
  }

  /** Throws `STORAGE_CORRUPT` if the log has fewer than `blocksMin` blocks, as when its file has lost its end. */
  refuseFewer(blocksMin: number): void {
    if (this.savedBlocks < blocksMin) throw corrupt(this.#starts.length);
  }

  /** Checks every record. Throws `STORAGE_CORRUPT` if one is damaged, or if the log has fewer than `blocksMin` blocks. */
  async verify(blocksMin: number): Promise<void> {
    this.refuseFewer(blocksMin);
    await this.#queue.run(async () => {
      for (const start of this.#starts) await this.#recordAt(start);
    });
  }

  /**
   * Merges the next newer undo log into this one, durably, so that the newer log can be deleted. Copies only the blocks
   * that this log lacks. May be repeated after a crash.
   */
  async absorb(newer: Pick<UndoSegment, "blocks" | "read" | "sums">): Promise<void> {
    const lacking = newer.blocks.clone();
    this.grow(lacking.blockCount);
    lacking.grow(this.#saved.blockCount, { isSet: false });
    lacking.subtract(this.#saved);
    const source: OldSource = {
      sizeBytes: lacking.blockCount * BLOCK_SIZE_BYTES,
      sums: (run) => newer.sums(run),
      read: (offset, target) =>
        void newer.read(
          { start: offset / BLOCK_SIZE_BYTES, count: target.length / BLOCK_SIZE_BYTES },
          target,
        ),
    };
    const saved = new Set<Promise<void>>();
    for (const run of lacking.runs()) this.#request(source, { ...run, isZero: false }, saved);
    await Promise.all(saved);
  }

  /** Returns a store in front of the replica. It saves the old contents of each block before the first write to it. */
  over(store: BlockStore): UndoStore {
    const undoStore = new UndoStore(store, this);
    this.#stores.push(undoStore);
    return undoStore;
  }

  has({ start, count }: BlockRun): boolean {
    if (count === 0) return true;
    if (start + count > this.#saved.blockCount) return false;
    const saved = this.#saved.nextRun(start, count, start + 1);
    return saved?.count === count;
  }

  async save(store: BlockStore, runs: readonly BlockRun[]): Promise<void> {
    this.grow(blockCountOf(store.sizeBytes));
    const saved = new Set<Promise<void>>();
    const source = oldSourceOf(store);
    for (const run of runs) {
      if (run.count <= PIECE_BLOCKS) this.#request(source, { ...run, isZero: false }, saved);
      else for await (const part of knownZeroes(store, run)) this.#request(source, part, saved);
    }
    await Promise.all(saved);
  }

  /** Notes that the replica has grown. The new blocks are saved before they are overwritten, like all others. */
  grow(blockCount: number): void {
    if (blockCount > this.#saved.blockCount) this.#saved.grow(blockCount, { isSet: false });
  }

  /**
   * Undoes everything that was written to the replica since its last complete recovery point, durably, and empties the
   * log. If this is interrupted, the replica is a mix of old and new blocks, so call it again. `store` is the replica
   * itself. `onForget` is called each time that restored blocks are removed from the log.
   */
  async rollBack(store: BlockStore, onForget?: () => void): Promise<void> {
    this.#checkNoWrites();
    await this.#queue.run(async () => {
      const restored = new BlockBitmap(this.#saved.blockCount);
      for (let index = this.#starts.length - 1; index >= 0; index--) {
        const start = this.#starts[index]!;
        const record = await this.#recordAt(start);
        await restore(this.#file, record, store);
        if (store instanceof SummedStore) restoreSums(record, store.sums);
        restored.union(record.data);
        restored.union(record.zeroes);
        if (index > 0 && this.#end - start < RESTORED_BYTES_MAX) continue;
        await store.flush();
        this.#saved.subtract(restored);
        onForget?.();
        this.#starts.length = index;
        this.#index = new UndoIndex();
        this.#end = start;
        await this.#file.resize(start);
      }
      // Sync the truncation. Otherwise a loss of power could bring the log back, and it would undo a guest's later
      // writes.
      await this.#sync();
    });
  }

  /**
   * Empties the log, once the next recovery point has arrived completely. Call this only after the replica was flushed
   * and the journal has the new point.
   */
  async clear(): Promise<void> {
    this.#checkNoWrites();
    await this.#queue.run(async () => {
      this.#saved.clear();
      this.#starts.length = 0;
      this.#index = new UndoIndex();
      this.#end = 0;
      await this.#file.resize(0);
      await this.#sync();
    });
  }

  /** Closes the file and keeps it. */
  async close(): Promise<void> {
    await this.#queue.idle();
    await this.#file.close();
  }

  /** Queues blocks for the next records, and adds each record's promise to `saved`. */
  #request(store: OldSource, run: KnownRun, saved: Set<Promise<void>>): void {
    const end = run.start + run.count;
    for (let start = run.start; start < end; ) {
      const batch = (this.#open ??= this.#newBatch(store));
      const room = run.isZero ? run.count : RECORD_BLOCKS_MAX - batch.dataBlocks;
      const count = Math.min(end - start, room);
      batch.runs.push({ start, count, isZero: run.isZero });
      if (!run.isZero) batch.dataBlocks += count;
      if (batch.dataBlocks === RECORD_BLOCKS_MAX) this.#open = undefined;
      saved.add(batch.saved);
      start += count;
    }
  }

  #newBatch(store: OldSource): Batch {
    const runs: KnownRun[] = [];
    const saved = this.#queue.run(() => {
      if (this.#open === batch) this.#open = undefined;
      return this.#append(store, runs);
    });
    const batch: Batch = { runs, dataBlocks: 0, saved };
    return batch;
  }

  /** Appends a record with the contents of those blocks that are not in the log yet. */
  async #append(store: OldSource, runs: readonly KnownRun[]): Promise<void> {
    const [data, zeroes] = [false, true].map((isZero) => {
      const blocks = new BlockBitmap(this.#saved.blockCount);
      for (const run of runs) if (run.isZero === isZero) blocks.addRange(run.start, run.count);
      blocks.subtract(this.#saved);
      return blocks;
    }) as [BlockBitmap, BlockBitmap];
    zeroes.subtract(data);
    if (data.population === 0 && zeroes.population === 0) return;

    const start = this.#end;
    const sums = storedSums(store, data);
    const contentsAt = start + headerBytesOf({ data, zeroes, sums });
    const end = contentsAt + data.population * BLOCK_SIZE_BYTES;
    if (start === 0) this.#id = randomBytes(LOG_ID_BYTES).toString("hex");
    try {
      // Cut off the remains of a failed attempt first: blocks of zeroes are stored as holes, which would keep old bytes.
      if (this.#file.size() > start) await this.#file.resize(start);
      await this.#file.resize(end);
      const contentsCrc32 = await this.#copyOld(store, { data, sums }, contentsAt);
      const sequence = this.#starts.length;
      const header = { log: this.#id, sequence, data, zeroes, sums };
      this.#file.pwrite(start, encodeUndoHeader({ ...header, contentsCrc32 }));
      await this.#sync();
    } catch (error) {
      // Remove the failed record to free its space. It is not needed, because its blocks will not be overwritten.
      await this.#file.resize(start).catch(() => {});
      this.#seal();
      throw error;
    }
    this.#starts.push(start);
    this.#end = end;
    this.#saved.union(data);
    this.#saved.union(zeroes);
    this.#seal();
  }

  /** Appends an end marker (the seal), which needs no sync. Call this only when all records are on disk. */
  #seal(): void {
    const sequence = this.#starts.length;
    if (sequence === 0) return;
    const none = new BlockBitmap(this.#saved.blockCount);
    const empty = { data: none, zeroes: none, sums: new Uint32Array(0), contentsCrc32: 0 };
    const seal = encodeUndoHeader({ log: this.#id, sequence, ...empty });
    try {
      this.#file.pwrite(this.#end, seal);
    } catch {
      // The disk is full. The records are valid without a seal.
    }
  }

  /**
   * Copies blocks from the store to the file, and returns the checksum. Blocks of zeroes become holes in the file. Gives
   * an unreadable block without a checksum a wrong one in `sums`.
   */
  async #copyOld(
    store: OldSource,
    { data, sums }: Pick<PlacedRecord, "data" | "sums">,
    contentsAt: number,
  ): Promise<number> {
    let sum = 0;
    for (const piece of piecesOf(data)) {
      const contents = Buffer.alloc(piece.blocks * BLOCK_SIZE_BYTES);
      await Promise.all(
        piece.runs.map(async ({ run, at }) => {
          const { offset, length } = byteRangeOf(run, store.sizeBytes);
          const target = contents.subarray(at, at + length);
          // Only a checksum can show that a block is lost.
          if (sums.length === 0) return store.read(offset, target, "bulk");
          const first = (piece.at + at) / BLOCK_SIZE_BYTES - run.start;
          for (const block of await readAround(store, offset, target, "bulk"))
            sums[first + block] ||= SUM_MIN;
        }),
      );
      sum = crc32(contents, sum);
      for (const { from, to, isZero } of zeroParts(contents)) {
        if (!isZero) this.#file.pwrite(contentsAt + piece.at + from, contents.subarray(from, to));
      }
      await setImmediate();
    }
    return sum;
  }

  /** Loads the records. Returns whether an end marker (the seal) follows them. */
  async #readRecords(): Promise<boolean> {
    let last: PlacedRecord | undefined;
    const note = (record: PlacedRecord): void => {
      this.grow(record.data.blockCount);
      this.#saved.union(record.data);
      this.#saved.union(record.zeroes);
      this.#starts.push(record.start);
      this.#end = record.end;
    };
    // Only the last record can be torn, because each record is synced before the next one is begun.
    for (let start = 0; ; start = last.end) {
      const record = readUndoHeader(this.#file, start);
      const sequence = last === undefined ? 0 : last.sequence + 1;
      if (record?.sequence !== sequence || (last !== undefined && record.log !== last.log)) break;
      if (last !== undefined) note(last);
      last = record;
    }
    const isSealed = last?.data.population === 0 && last.zeroes.population === 0;
    if (last !== undefined && !isSealed && (await isWhole(this.#file, last))) note(last);
    this.#id = last?.log ?? "";
    this.#checkTail();
    return isSealed;
  }

  /** Throws if valid records follow an invalid one. That means corruption, not a write torn by a crash. */
  #checkTail(): void {
    const fileBytes = this.#file.size();
    for (let at = this.#end + RECORD_UNIT_BYTES; at < fileBytes; at += RECORD_UNIT_BYTES) {
      const record = readUndoHeader(this.#file, at);
      if (record === undefined || record.sequence <= this.#starts.length) continue;
      if (this.#id === "" || record.log === this.#id) throw corrupt(this.#starts.length);
    }
  }

  async #recordAt(start: number): Promise<PlacedRecord> {
    const read = async (): Promise<PlacedRecord | undefined> => {
      const header = readUndoHeader(this.#file, start);
      return header && (await isWhole(this.#file, header)) ? header : undefined;
    };
    const record = await read().catch(asCorrupt);
    if (record === undefined) throw corrupt(this.#starts.indexOf(start));
    for (const blocks of [record.data, record.zeroes]) blocks.grow(this.#saved.blockCount, { isSet: false });
    return record;
  }

  async #sync(): Promise<void> {
    try {
      await this.#file.fdatasync();
    } catch (error) {
      // Let later syncs succeed again: this failure lost no earlier record, because those are on disk already.
      this.#file.forgetFailure?.();
      throw error;
    }
  }

  #checkNoWrites(): void {
    assert(!this.#stores.some(({ isWriting }) => isWriting), "the replica is being written");
  }
}

function openOrCreate(path: string): FdByteFile {
  try {
    const file = FdByteFile.open(path);
    // Sync the folder even for an existing file: the daemon that created it may have been killed before it did so.
    syncDirectoryOf(path);
    return file;
  } catch (error) {
    if (!(error instanceof StorageError) || error.code !== "STORAGE_NOT_FOUND") throw error;
    return FdByteFile.create(path);
  }
}

/** Returns a reader that skips verification. A damaged block is saved with its old checksum, so it stays detectable. */
function oldSourceOf(store: BlockStore): OldSource {
  if (!(store instanceof SummedStore)) return store;
  const { sizeBytes, file, sums }: SummedStore = store;
  return { sizeBytes, read: (...range) => file.read(...range), sums: (run) => sums.expected(run) };
}

function storedSums(source: OldSource, blocks: BlockBitmap): Uint32Array {
  if (source.sums === undefined) return new Uint32Array(0);
  const sums = new Uint32Array(blocks.population);
  let at = 0;
  for (const run of blocks.runs()) {
    sums.set(source.sums(run), at);
    at += run.count;
  }
  return sums;
}

/** Restores the saved checksums after `restore`. Marks restored blocks that do not match them as damaged. */
function restoreSums({ data, sums: saved }: PlacedRecord, sums: SumFile): void {
  let at = 0;
  for (const run of runsIn(data, { start: 0, count: sums.blockCount })) {
    const written = sums.get(run);
    if (saved.length === 0) sums.forget(run);
    else {
      sums.set(run.start, saved.subarray(at, at + run.count));
      // The log does not say which of its checksums were proven.
      sums.unproven.addRange(run.start, run.count);
    }
    for (const block of sums.mismatches(run.start, written))
      if (written[block - run.start] !== SUM_UNKNOWN) sums.damaged.add(block);
    at += run.count;
  }
}

type Piece = { runs: { run: BlockRun; at: number }[]; blocks: number; at: number };

/**
 * Splits a set of blocks into pieces of at most 1 MiB. A piece's `at` is its byte offset in the record's contents; a
 * run's `at` is its byte offset in the piece.
 */
function* piecesOf(set: BlockBitmap): Generator<Piece> {
  let piece: Piece = { runs: [], blocks: 0, at: 0 };
  let run = set.nextRun(0, PIECE_BLOCKS);
  while (run !== undefined) {
    piece.runs.push({ run, at: piece.blocks * BLOCK_SIZE_BYTES });
    piece.blocks += run.count;
    if (piece.blocks === PIECE_BLOCKS) {
      yield piece;
      piece = { runs: [], blocks: 0, at: piece.at + PIECE_BLOCKS * BLOCK_SIZE_BYTES };
    }
    run = set.nextRun(run.start + run.count, PIECE_BLOCKS - piece.blocks);
  }
  if (piece.blocks > 0) yield piece;
}

async function isWhole(file: ByteFile, record: PlacedRecord): Promise<boolean> {
  if (record.end > file.size()) return false;
  let sum = 0;
  for (const { blocks, at } of piecesOf(record.data)) {
    const contents = Buffer.alloc(blocks * BLOCK_SIZE_BYTES);
    file.pread(record.contentsAt + at, contents);
    sum = crc32(contents, sum);
    await setImmediate();
  }
  return sum === record.contentsCrc32;
}

/** Writes the old contents of a record's blocks to the replica. Blocks that were zero become holes, if they can. */
async function restore(file: ByteFile, record: PlacedRecord, store: BlockStore): Promise<void> {
  const punch = async (run: BlockRun): Promise<void> => {
    const { offset, length } = byteRangeOf(run, store.sizeBytes);
    if (length > 0) await store.writeZeroes(offset, length, { mayUnmap: true });
  };
  for (const run of record.zeroes.runs()) await punch(run);
  for (const piece of piecesOf(record.data)) {
    const contents = Buffer.alloc(piece.blocks * BLOCK_SIZE_BYTES);
    file.pread(record.contentsAt + piece.at, contents);
    for (const { run, at } of piece.runs) {
      for (const { from, to, isZero } of zeroParts(
        contents.subarray(at, at + run.count * BLOCK_SIZE_BYTES),
      )) {
        const part = { start: run.start + from / BLOCK_SIZE_BYTES, count: (to - from) / BLOCK_SIZE_BYTES };
        if (isZero) await punch(part);
        else {
          const { offset, length } = byteRangeOf(part, store.sizeBytes);
          if (length > 0) await store.write(offset, contents.subarray(at + from, at + from + length));
        }
      }
    }
    await setImmediate();
  }
}

/** Rethrows the error. A log that cannot be read counts as damaged, so that its callers go on without it. */
function asCorrupt(cause: unknown): never {
  if (!isUnreadable(cause)) throw cause;
  throw new StorageError(
    { code: "STORAGE_CORRUPT", what: "undo log", reason: "it cannot be read" },
    { cause },
  );
}

function corrupt(record: number): StorageError {
  return new StorageError({
    code: "STORAGE_CORRUPT",
    what: "undo log",
    reason: `record ${record} is damaged`,
  });
}
