/**
 * The durable record of which blocks of a virtual disk were written in the current generation, that is, since this host
 * got the VM. After any crash, it may have blocks that were not written, but it never lacks one that was.
 *
 *     0        512       4096         8192
 *    | header | index   | activity   | fine map: one bit per block, 1 for written ...
 *
 * Each write is marked twice before it is issued, for two kinds of crash (architecture.md rule 1):
 *
 * - The *fine map* is written to the page cache, with one `pwrite` per newly written block. It survives a `kill -9`
 *   of the daemon without loss.
 * - The *activity* is a list of active regions. A region (4 MiB) is put on this list on disk (`fdatasync`) before its
 *   first new block is written, and stays there until the fine map was synced. After a loss of power, bits of the
 *   fine map may be lost, so every block of an active region counts as written. Syncs are rare, because a region
 *   stays active for long, and all writes waiting for a sync share it.
 *
 * The *index* says which parts of the map have any bits (`DirtyMap`). Older logs get an index when opened.
 *
 * If a full disk has no space for the log, the log gives up the map: its header then says that every block is
 * written. In memory, the log still knows which blocks were written, and `storeMapAgain` writes the map again later.
 *
 * The invariant: **if a block is marked in memory, its mark is on disk in the fine map, or its region is active on
 * disk.** So writing a marked block again costs nothing, and a region whose marks are synced may stop being active.
 *
 * A virtual disk may grow. Its new blocks count as written until the next generation. The header records their number
 * (`tailBlocks`), and the map keeps its size. A disk with every block written has only such a tail and no map. A log
 * for more blocks than the disk has is not trusted.
 */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import type { BlockRun, Generation } from "../../protocol/units.ts";
import type { Completion } from "../blocks/block-store.ts";
import { isDiskFull, StorageError, storageErrorOf } from "../errors.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { SharedSync } from "../files/shared-sync.ts";
import { ActiveRegions, addRegions } from "./active-regions.ts";
import { ACTIVITY_AREA_BYTES, ActivityArea } from "./activity-area.ts";
import { clearingOf } from "./dirty-map.ts";
import { encodeLogHeader, LOG_HEADER_BYTES, type LogHeader, readLogHeader } from "./log-header.ts";
import { isFull, LogMap } from "./log-map.ts";
import { WaitingCovers } from "./waiting-covers.ts";

export type DirtyLogOptions = {
  blockCount: number;
  generation: Generation;
  /** The id of the kernel's current boot. If the log has another one, its unsynced writes may be lost. */
  bootId: string;
  /**
   * The names of the write trackers that still exist, and so may own this log.
   *
   * A tracker records a guest's writes outside this process (for example in QEMU), and
   * its record is added to the log later. The log's header names the tracker that it belongs to, if any. If that
   * tracker no longer exists, the log lacks writes, and is not trusted. "any": trust the log for now, and ask its
   * tracker later.
   */
  owners?: readonly string[] | "any";
  /**
   * Opens the log so that no write has to wait for it, as after `coverAll`: all regions of the virtual disk are marked
   * as active from the start. This needs no extra disk flush.
   */
  coversAll?: boolean;
  regionBlocks?: number;
  activeRegionsMax?: number;
};

const MAGIC = "SJdirty1";
const ACTIVITY_OFFSET = 4096;
const MAP_OFFSET = ACTIVITY_OFFSET + ACTIVITY_AREA_BYTES;
const MAP_PLACE = {
  mapOffset: MAP_OFFSET,
  indexOffset: LOG_HEADER_BYTES,
  indexBytes: ACTIVITY_OFFSET - LOG_HEADER_BYTES,
};

/** Blocks in a region: 4 MiB. Small regions need more disk flushes; large ones mark more blocks after a crash. */
const REGION_BLOCKS = 1024;
/** At most this many regions are active: 1 GiB. After a loss of power, all their blocks count as written. */
const ACTIVE_REGIONS_MAX = 256;

/** `trusted: false`: the log cannot tell which blocks were written; only comparing digests can. */
export type DirtyLogOpening = { trusted: true; log: DirtyLog } | { trusted: false; reason: string };

/** Whether all regions are marked as active on disk. Only `coverAll` and `coverEach` replace this object. */
type All = { isDurable: boolean };

const NOT_ALL: All = { isDurable: false };
const NO_BLOCKS: BlockRun = { start: 0, count: 0 };

export class DirtyLog {
  readonly #file: ByteFile;
  readonly #map: LogMap;
  readonly #activity: ActivityArea;
  readonly #bootId: string;
  readonly #owners: readonly string[] | "any";
  readonly #regionBlocks: number;
  #generation: Generation;
  #owner = "";
  #written: BlockBitmap;
  /** Blocks whose marks `add` is writing to the file. They are not in `#written` yet. */
  #adding: BlockBitmap | undefined;
  readonly #active: ActiveRegions;
  readonly #coversAll: boolean;
  #all = NOT_ALL;
  readonly #waiting = new WaitingCovers({
    activate: (runs) => this.#activate(runs),
    setWhereActive: (run) => this.#setWhereActive(run),
    failed: (error) => this.#fail(error),
  });
  /** `#setCount` counts the marking operations; `#setCountDurable` counts those that are on disk. */
  #setCount = 0;
  #setCountDurable = 0;
  readonly #sync: SharedSync;
  #failure: StorageError | undefined;
  /** True after a full disk: the file may lack marks. New writes wait until the header says "all blocks written". */
  #isShort = false;
  #closing: Promise<void> | undefined;

  private constructor(file: ByteFile, options: DirtyLogOptions, written: BlockBitmap) {
    this.#file = file;
    this.#map = new LogMap(file, { ...MAP_PLACE, blockCount: options.blockCount });
    this.#generation = options.generation;
    this.#bootId = options.bootId;
    this.#owners = options.owners === "any" ? "any" : ["", ...(options.owners ?? [])];
    this.#regionBlocks = options.regionBlocks ?? REGION_BLOCKS;
    this.#coversAll = options.coversAll ?? false;
    this.#activity = new ActivityArea(file, { offset: ACTIVITY_OFFSET });
    this.#active = new ActiveRegions(this.#activity, {
      regionBlocks: this.#regionBlocks,
      countMax: options.activeRegionsMax ?? ACTIVE_REGIONS_MAX,
    });
    this.#written = written;
    this.#sync = new SharedSync(() => this.#fdatasync());
  }

  /**
   * Creates a log in an empty or used file, whose old contents are lost. Until this completes, the file is not
   * trusted. `written`: blocks that count as written from the start, by default none; the log takes over this bitmap.
   *
   * Do not create an empty log and pass these blocks to `cover` afterwards: after a crash in between, the log would
   * be trusted, and say that no block was written.
   */
  static async create(
    file: ByteFile,
    options: DirtyLogOptions,
    written = new BlockBitmap(options.blockCount),
  ): Promise<DirtyLog> {
    assert(written.blockCount === options.blockCount, "a bitmap of another size");
    const log = new DirtyLog(file, options, written);
    await log.#initialise();
    return log;
  }

  /** Reads the log after a restart. If the disk has grown since, its new blocks count as written. */
  static async open(file: ByteFile, options: DirtyLogOptions): Promise<DirtyLogOpening> {
    const log = new DirtyLog(file, options, new BlockBitmap(options.blockCount));
    const reason = await log.#load();
    return reason === undefined ? { trusted: true, log } : { trusted: false, reason };
  }

  get blockCount(): number {
    return this.#map.facts.blockCount;
  }

  get generation(): Generation {
    return this.#generation;
  }

  /** The tracker (a record of writes outside this process) that this log belongs to; empty if none. */
  get owner(): string {
    return this.#owner;
  }

  /**
   * Durably records which tracker (a record of writes outside this process) the log belongs to. Writes may then
   * bypass the log and be added later. Until the owner is "" again, the log is only trusted together with the
   * tracker.
   */
  async setOwner(owner: string): Promise<void> {
    this.#checkOpen("setOwner");
    if (this.#isShort) await this.#giveUpMapLater();
    this.#owner = owner;
    await this.#syncHeader();
  }

  /** All blocks written since this host got the VM, also by writes in flight. Callers must not change it. */
  get written(): BlockBitmap {
    return this.#written;
  }

  /**
   * Records the blocks as written. Completes once no crash can lose that record; only then may the write be issued.
   * Completes within the call if all blocks are recorded already. If it fails, the write must not be issued.
   */
  cover(start: number, count: number): Completion {
    this.#checkOpen("cover");
    if (count === 0) return;
    if (this.#isShort) return this.#waiting.wait({ start, count });
    const first = this.#firstUnwritten(start, start + count);
    if (first === undefined) return;
    const run = { start: first, count: start + count - first };
    const rest = this.#setWhereActive(run);
    if (rest === undefined) return;
    return this.#waiting.wait(rest);
  }

  /**
   * Makes all regions active. Once this completes, no write waits for the log until `coverEach`. But if the host
   * loses power in that time, every block counts as written.
   */
  async coverAll(): Promise<void> {
    this.#checkOpen("coverAll");
    if (this.#isShort) await this.#giveUpMapLater();
    const all: All = { isDurable: false };
    this.#all = all;
    this.#activity.setAll(true);
    this.#activity.store(this.#generation);
    await this.#sync.request();
    all.isDurable = true;
  }

  /** Ends `coverAll`: a write to new blocks again waits until their regions are marked as active on disk. */
  async coverEach(): Promise<void> {
    if (this.#all === NOT_ALL) return;
    // First make new writes wait for their regions, because the flush covers only marks made before it began.
    this.#all = NOT_ALL;
    await this.flush();
    if (this.#all !== NOT_ALL || this.#closing !== undefined) return;
    this.#activity.setAll(false);
    // No flush is needed: if a crash undoes this write, too many blocks count as written, which is safe.
    this.#activity.store(this.#generation);
  }

  /** Puts the marks of all written blocks on disk. Returns at once if there are no new ones. */
  flush(): Completion {
    this.#checkOpen("flush");
    if (this.#isShort) return this.#giveUpMapLater();
    if (this.#setCountDurable === this.#setCount) return;
    return this.#sync.request().catch((error: unknown) => this.#giveUpMapFor(error));
  }

  /**
   * Adapts the log to a disk that has grown. The new blocks count as written, and so does the old last block, which may
   * have been short. Durable when this completes; do not call it again before that.
   */
  async grow(blockCount: number): Promise<void> {
    this.#checkOpen("grow");
    if (this.#isShort) await this.#giveUpMapLater();
    assert(blockCount >= this.blockCount, "a disk that became smaller");
    if (blockCount === this.blockCount) return;
    if (this.blockCount > 0) await this.cover(this.blockCount - 1, 1);
    // Grow only after `cover` has recorded the old last block. After a crash in between, the log still has its old
    // size, and grows when it is next opened.
    this.#append(blockCount - this.blockCount);
    await this.#syncHeader();
  }

  /**
   * Marks blocks that a guest wrote without this log, as a tracker has recorded. Durable when this completes; do not
   * call it again before that. `needsMap`: on a full disk, fail instead of giving up the map.
   */
  async add(blocks: BlockBitmap, { needsMap = false } = {}): Promise<void> {
    this.#checkOpen("add");
    if (this.#isShort) await this.#giveUpMapLater();
    const all = this.#written.clone();
    all.union(blocks);
    if (all.population === this.#written.population) return await this.flush();
    this.#adding = blocks;
    try {
      this.#map.store(all, { needsMap });
      await this.#syncHeader();
      // Add the blocks only now that their marks are on disk: writes to blocks in `#written` do not wait for the log.
      this.#written.union(blocks);
    } finally {
      this.#adding = undefined;
    }
  }

  /** Writes the map again, if the log gave it up because the disk was full, and the disk has space by now. */
  async storeMapAgain(): Promise<void> {
    const isKnown = !this.#map.isGivenUp || isFull(this.#written);
    if (isKnown || this.#isShort || this.#adding !== undefined || this.#failure !== undefined) return;
    // From now on, new marks go to the new map. Write the header once all earlier marks are on disk too.
    const again = this.#map.makeAgain(this.#written);
    if (again === undefined) return;
    await this.#sync.request().catch((error: unknown) => this.#giveUpMapFor(error));
    if (again.confirm()) await this.#syncHeader();
  }

  /**
   * Waits for pending work and closes the file. `clean`: no write will follow, so the map alone tells which blocks
   * were written, even after a reboot. May be called again.
   */
  close(options: { clean: boolean }): Promise<void> {
    this.#closing ??= this.#close(options.clean);
    return this.#closing;
  }

  async #close(clean: boolean): Promise<void> {
    await this.#waiting.settled;
    try {
      if (clean && this.#isShort) await this.#giveUpMapLater().catch(() => undefined);
      if (clean && this.#failure === undefined && !this.#isShort) {
        await this.storeMapAgain();
        await this.#sync.request();
        this.#storeHeader("clean");
        await this.#file.fdatasync();
      }
    } finally {
      await this.#sync.idle();
      await this.#file.close();
    }
  }

  /** Writes the new log, in an order in which no crash leaves a valid header with an old map or activity. */
  async #initialise(): Promise<void> {
    const clear = clearingOf(this.#file, MAP_PLACE, { magic: MAGIC, bootId: this.#bootId });
    this.#storeHeader("making");
    this.#map.make(this.#written);
    await this.#file.fdatasync();
    clear();
    this.#forgetActivity();
    this.#activity.store(this.#generation);
    this.#map.begin(this.#written);
    await this.#file.fdatasync();
    this.#storeHeader("open");
    await this.#file.fdatasync();
    this.#setCountDurable = this.#setCount;
  }

  /** Gives up the map: makes the file say that every block is written. May fail with `STORAGE_FULL`. */
  async #giveUpMap(): Promise<void> {
    // Earlier writes to the file may be lost, but they are not needed any more.
    this.#file.forgetFailure?.();
    this.#map.giveUp();
    this.#storeHeader("open");
    await this.#sync.request();
    this.#forgetActivity();
    this.#isShort = false;
  }

  /** Queues `#giveUpMap` behind the activation of regions that is in progress, if any. */
  #giveUpMapLater(): Promise<void> {
    return this.#waiting.wait(NO_BLOCKS);
  }

  /** Handles a failed write or flush: gives up the map if the disk is full, else throws the error. */
  async #giveUpMapFor(error: unknown): Promise<void> {
    const failure = this.#fail(error);
    if (!isDiskFull(failure)) throw failure;
    await this.#giveUpMapLater();
  }

  /** Reads the file. Returns why the log cannot be trusted, or undefined if it can. */
  async #load(): Promise<string | undefined> {
    const { owner: _owner, ...expected } = this.#header("open");
    const header = readLogHeader(this.#file, expected);
    if (typeof header === "string") return header;
    if (header.state === "making") return "its creation was interrupted";
    if (header.state === "failed") return "a write to its disk failed";
    if (this.#owners !== "any" && !this.#owners.includes(header.owner))
      return `the last writes were tracked only by ${header.owner}, which is gone`;
    this.#owner = header.owner;
    const { blockCount } = header;
    const added = this.blockCount - blockCount;
    const written = this.#map.load(header);
    if (typeof written === "string") return written;
    if (header.state === "open" && header.bootId !== this.#bootId) {
      const regions = this.#activity.load(this.#generation);
      if (regions === undefined) return "its list of recently written regions is damaged";
      const isInside = addRegions(written, regions, this.#regionBlocks);
      if (!isInside) return "its list of recently written regions reaches beyond the last block";
      // Mark all blocks of the active regions in the map. The list of active regions is not needed after that.
      this.#map.store(written, { needsMap: false });
      // If the log had to give up the map, the header must say so before the list of active regions is cleared.
      if (this.#map.isGivenUp) this.#storeHeader("open");
    }
    if (written.population < (header.markedBlocks ?? 0)) return "its bitmap is damaged";
    this.#written = written;
    // The old last block may have been short, and is longer now: count it as written.
    if (added > 0 && blockCount > 0 && !written.has(blockCount - 1))
      this.#set({ start: blockCount - 1, count: 1 });
    // A log that was closed cleanly is on disk already. Skip the sync, which would add to a migration's downtime.
    if (header.state !== "clean" || added > 0) await this.#file.fdatasync();
    this.#append(added);
    await this.#adopt();
    return undefined;
  }

  /**
   * Takes over the log for the host's current boot, and clears the list of active regions. The map must be on disk
   * first: until then, that list and the old boot id are needed to complete it.
   */
  async #adopt(): Promise<void> {
    if (this.#isShort) this.#map.giveUp();
    this.#isShort = false;
    this.#forgetActivity();
    this.#activity.setAll(this.#coversAll);
    this.#activity.store(this.#generation);
    this.#storeHeader("open");
    await this.#file.fdatasync();
    if (this.#coversAll) this.#all = { isDurable: true };
  }

  #checkOpen(operation: string): void {
    if (this.#failure !== undefined) throw this.#failure;
    if (this.#closing !== undefined) throw new StorageError({ code: "STORAGE_CLOSED", operation });
  }

  #firstUnwritten(start: number, end: number): number | undefined {
    if (!this.#written.has(start)) return start;
    if (end === start + 1) return undefined;
    const unwritten = start + this.#written.nextRun(start, end - start)!.count;
    return unwritten < end ? unwritten : undefined;
  }

  /** Marks blocks of `run` as written, up to its first region that is not active. Returns the rest of `run`. */
  #setWhereActive(run: BlockRun): BlockRun | undefined {
    if (this.#all.isDurable) return this.#set(run) ? undefined : run;
    const end = run.start + run.count;
    for (let start = run.start; start < end; ) {
      const region = Math.floor(start / this.#regionBlocks);
      if (!this.#active.has(region)) return { start, count: end - start };
      const stop = Math.min(end, (region + 1) * this.#regionBlocks);
      if (!this.#set({ start, count: stop - start })) return { start, count: end - start };
      this.#active.use(region, this.#setCount);
      start = stop;
    }
    return undefined;
  }

  /** Adds new blocks, which count as written. Changes memory only; the caller must write the header. */
  #append(addedBlocks: number): void {
    this.#map.append(addedBlocks);
    this.#written.grow(this.blockCount, { isSet: true });
  }

  /** Marks blocks as written. Returns false if the disk has no space for the marks. */
  #set(run: BlockRun): boolean {
    // Write the file first: if that fails, memory must not have the marks either.
    try {
      this.#map.add(run, (block) => this.#written.has(block) || (this.#adding?.has(block) ?? false));
    } catch (error) {
      if (!isDiskFull(error)) throw error;
      this.#isShort = true;
      return false;
    }
    this.#written.addRange(run.start, run.count);
    this.#setCount += 1;
    return true;
  }

  async #activate(runs: readonly BlockRun[]): Promise<void> {
    if (this.#isShort) return await this.#giveUpMap();
    try {
      await this.#active.activate(this.#active.lackingFor(runs), {
        storeDurably: () => {
          this.#activity.store(this.#generation);
          return this.#sync.request();
        },
        syncBits: (upTo) => (upTo > this.#setCountDurable ? this.#sync.request() : undefined),
      });
    } catch (error) {
      if (!isDiskFull(this.#fail(error))) throw error;
      await this.#giveUpMap();
    }
  }

  /** Writes the header after the map changed its size or contents; an outdated header would make the log wrong. */
  async #syncHeader(): Promise<void> {
    try {
      this.#storeHeader("open");
      await this.#sync.request();
    } catch (error) {
      await this.#giveUpMapFor(error);
    }
  }

  async #fdatasync(): Promise<void> {
    const setCount = this.#setCount;
    try {
      await this.#file.fdatasync();
    } catch (error) {
      throw this.#fail(error);
    }
    this.#setCountDurable = Math.max(this.#setCountDurable, setCount);
  }

  /**
   * Notes a failed write or flush. It is then unknown what is on disk, so the log refuses writes, and is not trusted
   * when it is opened again. If the disk was full, this ends when the log gives up its map.
   */
  #fail(error: unknown): StorageError {
    const failure = storageErrorOf(error, "dirty log");
    if (isDiskFull(failure)) this.#isShort = true;
    else this.#failure ??= failure;
    try {
      this.#storeHeader("failed");
    } catch {
      // Ignore this: the old header stays correct until a reboot, because the page cache still has all marks.
    }
    return failure;
  }

  #forgetActivity(): void {
    this.#active.clear();
    this.#all = NOT_ALL;
  }

  #storeHeader(state: LogHeader["state"]): void {
    this.#file.pwrite(0, encodeLogHeader(this.#header(state)));
  }

  #header(state: LogHeader["state"]): LogHeader {
    const [generation, scale] = [this.#generation, this.#regionBlocks];
    const [bootId, owner] = [this.#bootId, this.#owner];
    const markedBlocks = this.#written.population;
    return { magic: MAGIC, ...this.#map.facts, generation, state, scale, bootId, owner, markedBlocks };
  }
}
