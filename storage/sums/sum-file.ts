/**
 * The sums of a disk's blocks, in a sparse file. A sum's position names its block, so misdirected and lost writes show.
 *
 *    sync the disk ──▶ `seal()` syncs the sums ──▶ the caller stores the seal
 *
 * Pages change in place. An older seal therefore stays right for every block that was not written since: after a crash,
 * open the file with it, and `forget` the blocks that may have been written.
 *
 * A failure of the file never fails the caller. It makes sums unknown.
 */

import { randomInt } from "node:crypto";
import { closeSync, constants, rmSync } from "node:fs";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import { type BlockIndex, type BlockRun, blockCountOf } from "../../protocol/units.ts";
import { runsIn } from "../blocks/replaced-blocks.ts";
import { fdatasyncLater, openFile, readFully, syncDirectoryOf, writeFully } from "../files/byte-file.ts";
import { SerialQueue } from "../queues.ts";
import { encodeSums, SUM_MIN, SUM_UNKNOWN, SUM_ZERO } from "./block-sum.ts";
import { decodePage, encodePage, PAGE_BYTES, PAGE_SUMS } from "./sum-page.ts";
import { bitmapOfText, blocksOfSeal, OPTIONAL_SETS, type SumSeal, textOfBitmap } from "./sum-seal.ts";

const CACHED_PAGES_MAX = 64;
/** The page that is being read or written. */
const WORDS = new Uint32Array(PAGE_BYTES / 4);

type Page = { sums: Uint32Array; isDirty: boolean };

export class SumFile {
  readonly path: string;
  /** The blocks without a sum. Callers must not change the set. */
  readonly unknown: BlockBitmap;
  /** The blocks found damaged; callers add to this set. Setting or forgetting a block's checksum removes it. */
  readonly damaged: BlockBitmap;
  /** The blocks whose checksums come from another host; callers add to this set. Blocks leave it as they leave `damaged`. */
  readonly borrowed: BlockBitmap;
  /**
   * The blocks whose checksums were read from the resting disk. These show later damage, but not that the block is
   * right (CHECKS.md §24.2). Callers add to this set, and blocks leave it as they leave `damaged`.
   */
  readonly unproven: BlockBitmap;
  /** How many sectors of this file were invalid or missing. The checksums in them are now unknown. */
  badSectors = 0;
  /** The sets that say something about a block's present checksum. */
  readonly #marks: readonly BlockBitmap[];
  readonly #id: number;
  readonly #readOnly: boolean;
  readonly #stored: BlockBitmap;
  /** The cached pages by number, oldest first. */
  readonly #pages = new Map<number, Page>();
  readonly #syncs = new SerialQueue();
  #sizeBytes: number;
  #fd: number | undefined;
  #isSynced = true;
  #isNameSynced = true;
  #isClosed = false;

  private constructor(path: string, seal: SumSeal, readOnly: boolean) {
    this.path = path;
    this.#id = seal.id;
    this.#readOnly = readOnly;
    this.#sizeBytes = seal.sizeBytes;
    this.#stored = bitmapOfText(seal.stored, pageCountOf(seal.sizeBytes));
    this.unknown = blocksOfSeal(seal, "unknown");
    this.damaged = blocksOfSeal(seal, "damaged");
    this.borrowed = blocksOfSeal(seal, "borrowed");
    this.unproven = blocksOfSeal(seal, "unproven");
    this.#marks = [this.damaged, ...OPTIONAL_SETS.map((name) => this[name])];
  }

  /** Creates checksums for a disk: all unknown, or all "zero block". The first write replaces any file at `path`. */
  static create(
    path: string,
    {
      sizeBytes,
      isZero = false,
      readOnly = false,
    }: { sizeBytes: number; isZero?: boolean; readOnly?: boolean },
  ): SumFile {
    const unknown = isZero ? "" : textOfBitmap(BlockBitmap.full(blockCountOf(sizeBytes)));
    const sets = { stored: "", unknown, damaged: "" };
    return new SumFile(
      path,
      { version: 1, function: "crc32", id: randomInt(2 ** 32), sizeBytes, ...sets },
      readOnly,
    );
  }

  /** Opens a checksum file. With `readOnly`, new checksums are only cached, and become unknown on eviction. */
  static open(path: string, seal: SumSeal, { readOnly = false } = {}): SumFile {
    const sums = new SumFile(path, seal, readOnly);
    const { O_RDONLY, O_RDWR, O_NOFOLLOW, O_NONBLOCK } = constants;
    try {
      if (seal.stored !== "")
        sums.#fd = openFile(path, (readOnly ? O_RDONLY : O_RDWR) | O_NOFOLLOW | O_NONBLOCK);
    } catch {
      // Go on without the file: each sector counts as missing when it is read.
    }
    return sums;
  }

  get sizeBytes(): number {
    return this.#sizeBytes;
  }

  get blockCount(): number {
    return this.unknown.blockCount;
  }

  get(run: BlockRun): Uint32Array {
    const sums = new Uint32Array(run.count).fill(SUM_ZERO);
    for (const { start, count } of this.storedIn(run)) {
      const at = start % PAGE_SUMS;
      sums.set(this.#pageOf(start).sums.subarray(at, at + count), start - run.start);
    }
    for (const { start, count } of runsIn(this.unknown, run))
      sums.fill(SUM_UNKNOWN, start - run.start, start - run.start + count);
    return sums;
  }

  /** Whether the block's checksum shows what the block must contain: it dates from the block's arrival, or was compared. */
  isProof(block: BlockIndex): boolean {
    return !this.unknown.has(block) && !this.unproven.has(block);
  }

  /** Returns checksums to store elsewhere. A damaged block without one gets a dummy, so that it still fails checks. */
  expected(run: BlockRun): Uint32Array {
    const sums = this.get(run);
    for (const { start, count } of runsIn(this.damaged, run))
      for (let at = start - run.start; at < start - run.start + count; at++) sums[at] ||= SUM_MIN;
    return sums;
  }

  /** Yields the parts of the run that may have data, one page at most each. All other blocks are zero or unknown. */
  *storedIn({ start, count }: BlockRun): Generator<BlockRun> {
    const end = start + count;
    assert(end <= this.blockCount, "sums of blocks inside the disk");
    for (let from = start; from < end; ) {
      const page = this.#stored.next(Math.floor(from / PAGE_SUMS), Math.ceil(end / PAGE_SUMS));
      if (page === undefined) return;
      const first = Math.max(from, page * PAGE_SUMS);
      from = Math.min(end, (page + 1) * PAGE_SUMS);
      yield { start: first, count: from - first };
    }
  }

  /** Returns the blocks whose checksum in `found` is wrong, and damaged blocks that have no stored checksum. */
  mismatches(start: BlockIndex, found: Uint32Array): BlockIndex[] {
    const sums = this.get({ start, count: found.length });
    const blocks: BlockIndex[] = [];
    for (let index = 0; index < sums.length; index++) {
      const isBad =
        sums[index] === SUM_UNKNOWN ? this.damaged.has(start + index) : sums[index] !== found[index];
      if (isBad) blocks.push(start + index);
    }
    return blocks;
  }

  /** Stores the sums of the blocks from `start`. They may include `SUM_UNKNOWN`. */
  set(start: BlockIndex, sums: Uint32Array): void {
    for (let done = 0; done < sums.length; ) {
      const block = start + done;
      const part = sums.subarray(done, done + PAGE_SUMS - (block % PAGE_SUMS));
      if (this.#stored.has(Math.floor(block / PAGE_SUMS)) || part.some((sum) => sum > SUM_ZERO))
        this.#changed(block).set(part, block % PAGE_SUMS);
      this.unknown.deleteRange(block, part.length);
      this.#noteUnknown(block, part);
      done += part.length;
    }
    this.#unmark({ start, count: sums.length });
  }

  /** Like `set`, but skips blocks that have a checksum or are damaged. Without `sums`, records them as zero blocks. */
  fillUnknown(run: BlockRun, sums: Uint32Array | undefined): void {
    for (const unknown of runsIn(this.unknown, run)) {
      const damaged = runsIn(this.damaged, unknown);
      const at = unknown.start - run.start;
      if (sums === undefined) this.setZero(unknown);
      else this.set(unknown.start, sums.subarray(at, at + unknown.count));
      for (const { start, count } of damaged)
        for (const set of [this.unknown, this.damaged]) set.addRange(start, count);
    }
  }

  /** Like `fillUnknown`, for checksums that were read from the resting disk. They are `unproven`. */
  fillUnproven(run: BlockRun, sums: Uint32Array | undefined): void {
    const lacking = runsIn(this.unknown, run);
    this.fillUnknown(run, sums);
    for (const { start, count } of lacking) this.unproven.addRange(start, count);
  }

  /** Records that the blocks are all zero. The cost depends on the data that the run had, not on its length. */
  setZero(run: BlockRun): void {
    for (const { start, count } of this.storedIn(run)) {
      const at = start % PAGE_SUMS;
      if (count < PAGE_SUMS) this.#changed(start).fill(SUM_ZERO, at, at + count);
      else this.#drop(start / PAGE_SUMS);
    }
    this.unknown.deleteRange(run.start, run.count);
    this.#unmark(run);
  }

  /** Marks the blocks' checksums as unknown, without I/O. A bitmap need not match the disk's size. */
  forget(blocks: BlockRun | BlockBitmap): void {
    if (!(blocks instanceof BlockBitmap)) {
      this.unknown.addRange(blocks.start, blocks.count);
      this.#unmark(blocks);
    } else if (blocks.blockCount === this.blockCount) {
      this.unknown.union(blocks);
      for (const set of this.#marks) set.subtract(blocks);
    } else for (const run of runsIn(blocks, { start: 0, count: this.blockCount })) this.forget(run);
  }

  /** Adapts the sums to a disk that has grown. `isZero`: its new bytes are certainly zero, as in a file. */
  grow(sizeBytes: number, { isZero }: { isZero: boolean }): void {
    if (sizeBytes <= this.#sizeBytes) return;
    const before = this.blockCount;
    const firstChanged = blockCountOf(this.#sizeBytes + 1) - 1;
    this.#sizeBytes = sizeBytes;
    this.#stored.grow(pageCountOf(sizeBytes), { isSet: false });
    for (const set of [this.unknown, ...this.#marks]) set.grow(blockCountOf(sizeBytes), { isSet: false });
    if (isZero) this.setZero({ start: before, count: this.blockCount - before });
    else this.forget({ start: firstChanged, count: this.blockCount - firstChanged });
  }

  /** Syncs the checksums, and returns the seal that says which are valid. Sync the disk's data first. */
  seal(): Promise<SumSeal> {
    return this.#syncs.run(async () => {
      for (const [number, page] of this.#pages) this.#write(number, page);
      const seal = this.#presentSeal();
      if (this.#isSynced) return seal;
      this.#isSynced = true;
      try {
        await fdatasyncLater(this.#fd!);
        if (!this.#isNameSynced) syncDirectoryOf(this.path);
        this.#isNameSynced = true;
        return seal;
      } catch {
        for (const number of this.#stored) this.#lose(number);
        return this.#presentSeal();
      }
    });
  }

  /** Closes the file without a sync: changes since the last `seal` are lost. Idempotent. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.#syncs.idle();
    if (this.#fd !== undefined) closeSync(this.#fd);
    this.#fd = undefined;
  }

  #presentSeal(): SumSeal {
    const seal: SumSeal = {
      version: 1,
      function: "crc32",
      id: this.#id,
      sizeBytes: this.#sizeBytes,
      stored: textOfBitmap(this.#stored),
      unknown: textOfBitmap(this.unknown),
      damaged: textOfBitmap(this.damaged),
    };
    for (const name of OPTIONAL_SETS) if (this[name].population > 0) seal[name] = textOfBitmap(this[name]);
    return seal;
  }

  #unmark({ start, count }: BlockRun): void {
    for (const set of this.#marks) set.deleteRange(start, count);
  }

  /** Returns the sums of the block's page, for the caller to change. */
  #changed(block: BlockIndex): Uint32Array {
    const page = this.#pageOf(block);
    page.isDirty = true;
    this.#stored.add(Math.floor(block / PAGE_SUMS));
    return page.sums;
  }

  #pageOf(block: BlockIndex): Page {
    const number = Math.floor(block / PAGE_SUMS);
    const cached = this.#pages.get(number);
    if (cached !== undefined) return cached;
    const page = { sums: this.#freeSums(), isDirty: false };
    if (this.#stored.has(number)) this.#read(number, page);
    // Record unknown checksums in the page itself: an older seal may still list a lost page's blocks as known.
    else page.sums.fill(SUM_ZERO).set(this.get(this.#blocksOf(number)));
    this.#pages.set(number, page);
    return page;
  }

  #freeSums(): Uint32Array {
    if (this.#pages.size < CACHED_PAGES_MAX) return new Uint32Array(PAGE_SUMS);
    const [number, oldest] = this.#pages.entries().next().value!;
    this.#write(number, oldest);
    this.#pages.delete(number);
    return oldest.sums;
  }

  #read(number: number, page: Page): void {
    WORDS.fill(0);
    try {
      if (this.#fd !== undefined) readFully(this.#fd, number * PAGE_BYTES, encodeSums(WORDS));
    } catch {
      // The sectors that were not read are invalid.
    }
    const invalid = decodePage(WORDS, { id: this.#id, page: number }, page.sums);
    this.badSectors += invalid;
    page.isDirty = invalid > 0 && !this.#readOnly;
    const { start, count } = this.#blocksOf(number);
    this.#noteUnknown(start, page.sums.subarray(0, count));
  }

  #write(number: number, page: Page): void {
    if (!page.isDirty) return;
    page.isDirty = false;
    encodePage(page.sums, { id: this.#id, page: number }, WORDS);
    if (this.#readOnly || this.#isClosed || !this.#tryWrite(number)) this.#lose(number);
  }

  #tryWrite(number: number): boolean {
    try {
      if (this.#fd === undefined) {
        // Unlink the old file instead of overwriting it: it may have a hard link or a reader.
        rmSync(this.path, { force: true });
        this.#fd = openFile(this.path, "wx+");
        this.#isNameSynced = false;
      }
      this.#isSynced = false;
      writeFully(this.#fd, number * PAGE_BYTES, encodeSums(WORDS));
      return true;
    } catch {
      return false;
    }
  }

  #noteUnknown(start: BlockIndex, sums: Uint32Array): void {
    for (let at = sums.indexOf(SUM_UNKNOWN); at !== -1; at = sums.indexOf(SUM_UNKNOWN, at + 1))
      this.unknown.add(start + at);
  }

  #lose(number: number): void {
    const { start, count } = this.#blocksOf(number);
    this.unknown.addRange(start, count);
    this.#drop(number);
  }

  #drop(number: number): void {
    this.#stored.delete(number);
    this.#pages.delete(number);
  }

  #blocksOf(number: number): BlockRun {
    const start = number * PAGE_SUMS;
    return { start, count: Math.min(PAGE_SUMS, this.blockCount - start) };
  }
}

function pageCountOf(sizeBytes: number): number {
  return Math.ceil(blockCountOf(sizeBytes) / PAGE_SUMS);
}
