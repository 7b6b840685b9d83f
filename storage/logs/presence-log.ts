/**
 * The durable record of the blocks that a virtual disk still lacks in post-copy: the VM already runs at the migration's
 * destination, while its last blocks are still at the source.
 *
 *     0          4096           +-------------------+-- next page -----+-- next page ---+
 *    | header   | volatile map  (1: still missing)  | durable map      | the beginning  |
 *
 * There are two maps for two kinds of crash.
 *
 * After a `kill -9` of the daemon, the page cache still has every answered write. The *volatile map* is written to
 * the page cache after a block's data, and before the write of that data is answered, so the map is exactly as new as
 * the data. If the map still calls a block missing, the source's version will overwrite the block. At most an
 * unanswered write is lost then. The volatile map counts only within the boot in which it was written, and only until a
 * flush of the data fails.
 *
 * After a loss of power, unflushed writes may be gone. Suppose that the map on disk said "present" before the block's
 * data was on disk: the guest would then read what this disk held before the migration, which is too old. So the
 * *durable map* marks a block as present only after an `fdatasync` of its data. If an unflushed write is lost, the
 * source's version takes its place, which is allowed for an unflushed write. A guest's flush is answered only after
 * the durable map was synced; otherwise a block from the source could overwrite flushed data.
 *
 * A frozen guest waits while the log is created, and a large map with scattered bits takes long to write. So at
 * first, the log has only a compact list of the missing blocks and of the unflushed ones, written with one
 * `fdatasync`. This list is called the *beginning*. It is used in place of each map until that map is first written:
 *
 *    begun ──first block arrives──▶ marked ──first flush──▶ open
 *    no map counts yet              the volatile map does   both maps do
 *
 * A virtual disk may grow meanwhile. Its new blocks are present from the start, so the file keeps describing only the
 * old ones.
 */

import { crc32 } from "node:zlib";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import type { BlockRun, Generation } from "../../protocol/units.ts";
import type { Completion } from "../blocks/block-store.ts";
import { StorageError } from "../errors.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { BitArea, type Candidates, NOWHERE } from "./bit-area.ts";
import { encodeLogHeader, type LogHeader, readLogHeader } from "./log-header.ts";

const MAGIC = "SJpresen";
const PAGE_BYTES = 4096;
/** Takes the place of the boot's id after a failed flush. */
const NO_BOOT = "";

export type PresenceLogIdentity = {
  generation: Generation;
  migration: string;
  /** The kernel's id for its current boot. */
  bootId: string;
};

export class PresenceLog {
  readonly #file: ByteFile;
  readonly #volatile: BitArea;
  readonly #durable: BitArea;
  readonly #missing: BlockBitmap;
  #header: LogHeader;
  /**
   * Says where the file may have old bits, which have to be cleared before a map is written. `NOWHERE`: the file was
   * new and has none. Undefined: they may be anywhere.
   */
  readonly #candidates: Candidates | undefined;
  /**
   * Blocks that are present, but whose data may not be on disk yet. The durable map still calls them missing. As long
   * as there is no durable map, this set may also contain blocks that really are missing.
   */
  #unflushed: BlockBitmap;
  #flushing = false;
  #closed = false;

  private constructor(file: ByteFile, contents: Contents) {
    const { volatile, durable } = areasOf(file, contents.header.blockCount);
    this.#file = file;
    this.#volatile = volatile;
    this.#durable = durable;
    this.#header = contents.header;
    this.#missing = contents.missing;
    this.#unflushed = contents.unflushed;
    this.#candidates = contents.isNew ? NOWHERE : undefined;
  }

  /**
   * Creates the log in an empty or used file, whose old contents are lost. Durable when it completes. `unflushed`:
   * blocks that are present but perhaps not on disk yet, so that the caller need not flush them first.
   */
  static async create(
    file: ByteFile,
    options: PresenceLogIdentity & { missing: BlockBitmap; unflushed?: BlockBitmap },
  ): Promise<PresenceLog> {
    const { missing, unflushed = new BlockBitmap(missing.blockCount) } = options;
    const isNew = file.size() === 0;
    const beginning = encodeBeginning(missing, unflushed);
    // These two writes may reach the disk in any order. The header contains a checksum of the list that is written
    // here, so a header and a list that do not belong together are noticed. The maps that belong to an older header
    // are not changed here.
    file.pwrite(areasOf(file, missing.blockCount).sizeBytes, beginning);
    const annex = { sizeBytes: beginning.length, crc32: crc32(beginning) };
    const header = { ...headerOf(options, missing.blockCount), annex };
    file.pwrite(0, encodeLogHeader(header));
    await file.fdatasync();
    return new PresenceLog(file, { header, missing: missing.clone(), unflushed: unflushed.clone(), isNew });
  }

  /**
   * Reads the log after a restart. The disk may have more blocks than when the log was created. Throws
   * `STORAGE_CORRUPT` if the log is damaged or belongs to another migration: then only the source's record, or
   * comparing digests, can tell which blocks are missing.
   */
  static async open(
    file: ByteFile,
    options: PresenceLogIdentity & { blockCount: number },
  ): Promise<PresenceLog> {
    const header = readHeader(file, headerOf(options, options.blockCount));
    const contents = await PresenceLog.#load(file, header, options.bootId);
    const log = new PresenceLog(file, contents);
    log.grow(options.blockCount);
    return log;
  }

  /**
   * Returns how many blocks `open` would find missing, and whether a flush has failed: `open` then gives up the writes
   * that were not flushed. Changes nothing. Throws as `open` does.
   */
  static peek(
    file: ByteFile,
    options: PresenceLogIdentity & { blockCount: number },
  ): { missingBlocks: number; hasFlushFailed: boolean } {
    const header = readHeader(file, headerOf(options, options.blockCount));
    const { missing } = readMaps(file, header, options.bootId);
    return { missingBlocks: missing.population, hasFlushFailed: header.bootId === NO_BOOT };
  }

  static async #load(file: ByteFile, header: LogHeader, bootId: string): Promise<Contents> {
    const { missing, unflushed, candidates } = readMaps(file, header, bootId);
    if (header.bootId === bootId) {
      // The daemon may have been killed during a flush, after it wrote the durable map but before the map was on
      // disk. So put it on disk now.
      await file.fdatasync();
      return { header, missing, unflushed };
    }
    // Write the header after the volatile map. Until then, the old header names an earlier boot, so the volatile map
    // does not count.
    areasOf(file, header.blockCount).volatile.storeAll(missing, candidates);
    const state = header.state === "open" ? "open" : "marked";
    const next: LogHeader = { ...header, state, bootId };
    file.pwrite(0, encodeLogHeader(next));
    await file.fdatasync();
    return { header: next, missing, unflushed };
  }

  /** Adds blocks after the disk grew. None of the new blocks is missing, so the file needs no change. */
  grow(blockCount: number): void {
    this.#missing.grow(blockCount, { isSet: false });
    this.#unflushed.grow(blockCount, { isSet: false });
  }

  /** The blocks that are still at the source. Callers must not change this set. */
  get missing(): BlockBitmap {
    return this.#missing;
  }

  /**
   * Notes that the data of these blocks was written, so they are no longer missing. The file is updated when this
   * returns.
   */
  markPresent(run: BlockRun): void {
    if (this.#closed) throw new StorageError({ code: "STORAGE_CLOSED", operation: "markPresent" });
    this.#makeVolatileMap();
    this.#volatile.storeRun(run, false, (block) => this.#missing.has(block));
    this.#missing.deleteRange(run.start, run.count);
    this.#unflushed.addRange(run.start, run.count);
  }

  /** Whether blocks have stopped being missing since the last flush. If so, the log has to be flushed too. */
  get flushNeeded(): boolean {
    return this.#unflushed.population > 0;
  }

  /**
   * Flushes the data with `flushData`. Then records on disk that the blocks which had arrived or were written before
   * this call are no longer missing. Calls must not overlap. If either step fails, these blocks still count as
   * missing on disk, and the next call tries again.
   */
  async flush(flushData: () => Completion): Promise<void> {
    assert(!this.#flushing, "flushes of a presence log overlap");
    this.#flushing = true;
    const flushed = this.#unflushed;
    this.#unflushed = new BlockBitmap(this.#missing.blockCount);
    try {
      await this.#flushData(flushData);
      if (flushed.population === 0) return;
      if (this.#header.state !== "open") return await this.#makeDurableMap();
      for (const run of flushed.runs()) {
        // Bits are written in whole bytes, so the run's neighbours are written too. Neighbours in this flush count as
        // present.
        this.#durable.storeRun(run, false, (block) => this.#missing.has(block) || this.#unflushed.has(block));
      }
      await this.#file.fdatasync();
    } catch (error) {
      this.#unflushed.union(flushed);
      throw error;
    } finally {
      this.#flushing = false;
    }
  }

  /**
   * A failed flush loses data as a loss of power does, and the next process gets no error from the kernel. So the
   * header then names no boot, and the next `open` ignores the volatile map.
   */
  async #flushData(flushData: () => Completion): Promise<void> {
    try {
      await flushData();
    } catch (error) {
      this.#header = { ...this.#header, bootId: NO_BOOT };
      this.#file.pwrite(0, encodeLogHeader(this.#header));
      throw error;
    }
  }

  #makeVolatileMap(): void {
    if (this.#header.state !== "begun") return;
    this.#volatile.storeAll(this.#missing, this.#candidates);
    this.#writeHeader("marked");
  }

  /**
   * Writes the durable map for the first time, in which the blocks that were just flushed are present. Then writes
   * the header. Until the header is on disk, the log's first list of missing blocks (the beginning) is used instead.
   */
  async #makeDurableMap(): Promise<void> {
    this.#makeVolatileMap();
    const notDurable = this.#missing.clone();
    notDurable.union(this.#unflushed);
    this.#durable.storeAll(notDurable, this.#candidates);
    await this.#file.fdatasync();
    this.#writeHeader("open");
    await this.#file.fdatasync();
  }

  #writeHeader(state: "marked" | "open"): void {
    const header = { ...this.#header, state };
    this.#file.pwrite(0, encodeLogHeader(header));
    this.#header = header;
  }

  /** Closes the file and keeps it, because the log is needed until the migration is over. Idempotent. */
  async close(): Promise<void> {
    if (this.#closed) return;
    this.#closed = true;
    await this.#file.close();
  }
}

type Beginning = { missing: BlockBitmap; unflushed: BlockBitmap };
type Contents = Beginning & { header: LogHeader; isNew?: boolean };
type Areas = { volatile: BitArea; durable: BitArea; sizeBytes: number };

function areasOf(file: ByteFile, blockCount: number): Areas {
  const wholePages = (sizeBytes: number): number => Math.ceil(sizeBytes / PAGE_BYTES) * PAGE_BYTES;
  const volatile = new BitArea(file, { offset: PAGE_BYTES, blockCount });
  const durableOffset = PAGE_BYTES + wholePages(volatile.sizeBytes);
  const durable = new BitArea(file, { offset: durableOffset, blockCount });
  return { volatile, durable, sizeBytes: durableOffset + wholePages(durable.sizeBytes) };
}

/** Reads the maps that count in the boot with this id. */
function readMaps(
  file: ByteFile,
  header: LogHeader,
  bootId: string,
): Beginning & { candidates: Candidates | undefined } {
  const areas = areasOf(file, header.blockCount);
  const begun = readBeginning(file, { header, ...areas });
  const beginning = header.state === "open" ? undefined : begun;
  if (header.state !== "open" && begun === undefined)
    throw corrupt("its initial list of missing blocks is incomplete");
  // No block becomes missing again, so the maps have bits only for blocks that were missing or unflushed at first.
  const candidates = begun && candidatesOf(begun);
  const durable = beginning?.missing.clone() ?? areas.durable.load(candidates);
  if (durable === undefined)
    throw corrupt("its synced bitmap of missing blocks reaches beyond the last block");
  if (beginning !== undefined) durable.union(beginning.unflushed);
  if (header.bootId !== bootId)
    return { missing: durable, unflushed: new BlockBitmap(header.blockCount), candidates };

  const missing = header.state === "begun" ? beginning!.missing : areas.volatile.load(candidates);
  if (missing === undefined)
    throw corrupt("its unsynced bitmap of missing blocks reaches beyond the last block");
  const unflushed = durable.clone();
  unflushed.subtract(missing);
  if (unflushed.population + missing.population !== durable.population)
    throw corrupt("its two bitmaps of missing blocks contradict each other");
  return { missing, unflushed, candidates };
}

/** Encodes both sets for the beginning of the log: the length of the first set, the first set, and the second. */
function encodeBeginning(missing: BlockBitmap, unflushed: BlockBitmap): Uint8Array {
  const length = Buffer.alloc(4);
  length.writeUInt32LE(missing.encode().length);
  return Buffer.concat([length, missing.encode(), unflushed.encode()]);
}

function readBeginning(
  file: ByteFile,
  { header, sizeBytes }: { header: LogHeader; sizeBytes: number },
): Beginning | undefined {
  const { annex, blockCount } = header;
  const bytes = Buffer.alloc(annex?.sizeBytes ?? 0);
  if (file.size() < sizeBytes + bytes.length) return undefined;
  file.pread(sizeBytes, bytes);
  if (bytes.length < 4 || crc32(bytes) !== annex?.crc32) return undefined;
  const end = 4 + bytes.readUInt32LE(0);
  return {
    missing: BlockBitmap.decode(bytes.subarray(4, end), blockCount),
    unflushed: BlockBitmap.decode(bytes.subarray(end), blockCount),
  };
}

function candidatesOf({ missing, unflushed }: Beginning): Candidates {
  const all = missing.clone();
  all.union(unflushed);
  return (from) => all.next(from);
}

function headerOf(identity: PresenceLogIdentity, blockCount: number): LogHeader {
  const { generation, migration, bootId } = identity;
  return { magic: MAGIC, blockCount, generation, state: "begun", scale: 0, bootId, owner: migration };
}

function readHeader(file: ByteFile, expected: LogHeader): LogHeader {
  const header = readLogHeader(file, expected);
  if (typeof header === "string") throw corrupt(header);
  if (!["begun", "marked", "open"].includes(header.state)) throw corrupt(`it is in state ${header.state}`);
  const { sizeBytes } = areasOf(file, header.blockCount);
  const fileBytes = file.size();
  if (fileBytes < sizeBytes) throw corrupt(`it has ${fileBytes} bytes and not ${sizeBytes}`);
  return header;
}

function corrupt(reason: string): StorageError {
  return new StorageError({ code: "STORAGE_CORRUPT", what: "the log of missing blocks", reason });
}
