/**
 * Tests the store of missing blocks in post-copy, when the domain already runs and its last blocks are still
 * arriving. Everything happens at once:
 *
 * - The guest reads, writes, trims and flushes.
 * - The source sends blocks, some because a read waits for them, and some twice.
 * - The link breaks.
 * - Disk operations end in any order or fail half way.
 * - The daemon is killed or loses power at any operation of its presence log (the durable record of the missing
 *   blocks).
 *
 * Each read, and a check at the end, expects every unit to hold a value that the guest's history allows. It never
 * holds what the disk had before the migration. After a power loss, or a failed flush and a kill, it holds nothing
 * older than the last answered flush.
 */

import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import { MissingBlockStore } from "../../../storage/logs/missing-block-store.ts";
import { PresenceLog } from "../../../storage/logs/presence-log.ts";
import { bytesAsUnits, ManualBlockStore, UNIT_BYTES, unitsAsBytes } from "../blocks/manual-block-store.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, type Random, settle } from "../random.ts";

describe("missing-block store under random writes, arrivals and crashes", () => {
  it("a guest reads only what its own history allows, and no flushed write is lost", async () => {
    await forSeeds(500, async (random) => {
      const world = new PostCopyWorld(random);
      await world.run();
    });
  });
});

/**
 * A write: the values that it may have left in a unit, and when it was answered. `answeredAt` is infinite if the
 * write failed or was interrupted, because it may have been carried out in part.
 */
type Entry = { values: Set<number>; answeredAt: number };

const STALE = 1_000_000;

class PostCopyWorld {
  readonly #random: Random;
  readonly #source: number[];
  readonly #history: Entry[][];
  #inner: ManualBlockStore;
  #file: CrashingByteFile;
  #store!: MissingBlockStore;
  #boot = 1;
  #life = 0;
  #clock = 0;
  #flushedAt = 0;
  #hasFlushFailed = false;
  #lastValue = 10_000;
  readonly #busy = new Set<number>();
  /** Blocks on their way from the source. Some are in the list twice, because the source may send a block twice. */
  #inTransit: number[] = [];
  #completions = 0;

  constructor(random: Random) {
    this.#random = random;
    const units = 3 + random.below(20);
    // Some of the source's blocks are zero and are sent without data.
    this.#source = Array.from({ length: units }, (_, unit) =>
      Math.floor(unit / 2) % 4 === 3 ? 0 : 1000 + unit,
    );
    this.#history = this.#source.map((value) => [{ values: new Set([value]), answeredAt: 0 }]);
    this.#inner = new ManualBlockStore(random, { values: [], atOnce: 0 });
    this.#file = new CrashingByteFile(random);
  }

  async run(): Promise<void> {
    await this.#begin();
    const lives = 1 + this.#random.below(4);
    for (let life = 0; life < lives; life++) {
      await this.#live();
      if (life < lives - 1) await this.#crash();
    }
    await this.#finish();
  }

  async #begin(): Promise<void> {
    const blockCount = blockCountOf(this.#source.length * UNIT_BYTES);
    const missing = new BlockBitmap(blockCount);
    for (let block = 0; block < blockCount; block++) if (this.#random.chance(0.8)) missing.add(block);
    missing.add(this.#random.below(blockCount));
    const values = this.#source.map((value, unit) =>
      missing.has(Math.floor(unit / 2)) ? STALE + unit : value,
    );
    this.#inner = new ManualBlockStore(this.#random, { values, atOnce: this.#random.pick([0, 0.5, 1]) });
    this.#attach(await PresenceLog.create(this.#file, { ...this.#identity(), missing }));
  }

  #identity() {
    return { generation: 2, migration: "m-1", bootId: `boot-${this.#boot}` };
  }

  #attach(presence: PresenceLog): void {
    this.#life++;
    this.#completions = 0;
    this.#store = new MissingBlockStore({
      store: this.#inner,
      presence,
      pull: (runs) => this.#send(runs),
      onComplete: () => this.#completions++,
    });
  }

  #send(runs: readonly BlockRun[]): void {
    for (const { start, count } of runs) {
      for (let block = start; block < start + count; block++) this.#inTransit.push(block);
    }
  }

  async #live(): Promise<void> {
    this.#file.syncsAtOnce = this.#random.chance(0.5);
    this.#file.operationsLeft = this.#random.chance(0.5) ? this.#random.below(40) : Number.POSITIVE_INFINITY;
    const steps = this.#random.below(80);
    for (let step = 0; step < steps && !this.#file.dead; step++) {
      this.#step(this.#random.below(20));
      if (this.#random.chance(0.5)) await settle();
    }
  }

  #step(action: number): void {
    if (action < 2) this.#guestReads();
    else if (action < 6) this.#guestWrites();
    else if (action < 7) this.#guestFlushes();
    else if (action < 9) this.#push();
    else if (action < 12) this.#deliver();
    else if (action < 17) this.#inner.completeAny();
    else if (action < 18) this.#failAny();
    else if (action < 19) this.#file.completeSync();
    else this.#breakLink();
  }

  #failAny(): void {
    const flushes = (): number => this.#inner.pending.filter(({ kind }) => kind === "flush").length;
    const before = flushes();
    this.#inner.failAny();
    if (flushes() < before) this.#hasFlushFailed = true;
  }

  #push(): void {
    const { missing } = this.#store;
    const block = missing.next(this.#random.below(missing.blockCount)) ?? missing.next(0);
    if (block !== undefined) this.#inTransit.push(block);
  }

  #deliver(): void {
    if (this.#inTransit.length === 0) return;
    const at = this.#random.below(this.#inTransit.length);
    const first = this.#inTransit[at]!;
    if (this.#random.chance(0.8)) this.#inTransit.splice(at, 1);
    const count = Math.min(1 + this.#random.below(3), this.#store.missing.blockCount - first);
    const runs: BlockRun[] = [];
    const zeroes: BlockRun[] = [];
    const values: number[] = [];
    for (let block = first; block < first + count; block++) {
      const units = this.#source.slice(block * 2, block * 2 + 2);
      if (units.every((value) => value === 0)) zeroes.push({ start: block, count: 1 });
      else {
        runs.push({ start: block, count: 1 });
        values.push(...units);
      }
    }
    void this.#attempt(() => this.#store.arrive(runs, zeroes, unitsAsBytes(values)));
  }

  #breakLink(): void {
    this.#inTransit = [];
    this.#send(this.#store.requestedAgain());
  }

  /**
   * Chooses units in blocks that no other operation of the guest is using, and locks these blocks. The page cache of
   * a real guest does the same.
   */
  #lockedUnits(): { first: number; count: number; unlock: () => void } | undefined {
    const first = this.#random.below(this.#source.length);
    const count = 1 + this.#random.below(Math.min(6, this.#source.length - first));
    const blocks: number[] = [];
    for (let block = Math.floor(first / 2); block <= Math.floor((first + count - 1) / 2); block++)
      blocks.push(block);
    if (blocks.some((block) => this.#busy.has(block))) return undefined;
    for (const block of blocks) this.#busy.add(block);
    const unlock = (): void => {
      for (const block of blocks) this.#busy.delete(block);
    };
    return { first, count, unlock };
  }

  #guestReads(): void {
    const units = this.#lockedUnits();
    if (units === undefined) return;
    const target = new Uint8Array(units.count * UNIT_BYTES);
    void this.#attempt(() => this.#store.read(units.first * UNIT_BYTES, target)).then((outcome) => {
      if (outcome === "forgotten") return;
      units.unlock();
      if (outcome === "failed") return;
      for (const [index, value] of bytesAsUnits(target).entries()) this.#observe(units.first + index, value);
    });
  }

  #wrong: string | undefined;

  #observe(unit: number, value: number): void {
    const allowed = this.#allowed(unit, this.#clock);
    if (!allowed.has(value)) this.#wrong ??= `unit ${unit} reads ${value}, allowed: ${[...allowed]}`;
    this.#history[unit]!.push({ values: new Set([value]), answeredAt: ++this.#clock });
  }

  #guestWrites(): void {
    const units = this.#lockedUnits();
    if (units === undefined) return;
    const { first, count } = units;
    const kind = this.#random.pick(["write", "write", "write", "zeroes", "trim"]);
    const value = kind === "write" ? ++this.#lastValue : 0;
    const entries = Array.from({ length: count }, (_, index) => {
      const values = new Set([value]);
      if (kind === "trim") for (const before of this.#allowed(first + index, this.#clock)) values.add(before);
      const entry = { values, answeredAt: Number.POSITIVE_INFINITY };
      this.#history[first + index]!.push(entry);
      return entry;
    });
    const offset = first * UNIT_BYTES;
    const length = count * UNIT_BYTES;
    void this.#attempt(() => {
      if (kind === "trim") return this.#store.trim(offset, length);
      if (kind === "zeroes") return this.#store.writeZeroes(offset, length, { mayUnmap: true });
      return this.#store.write(offset, unitsAsBytes(new Array<number>(count).fill(value)));
    }).then((outcome) => {
      if (outcome === "forgotten") return;
      units.unlock();
      if (outcome === "done") for (const entry of entries) entry.answeredAt = ++this.#clock;
    });
  }

  #guestFlushes(): void {
    const begunAt = this.#clock;
    void this.#attempt(() => this.#store.flush()).then((outcome) => {
      if (outcome === "done") this.#flushedAt = Math.max(this.#flushedAt, begunAt);
    });
  }

  /** Performs an operation and returns how it ended. "forgotten" means that the daemon has died before the answer. */
  async #attempt(operation: () => void | Promise<void>): Promise<"done" | "failed" | "forgotten"> {
    const life = this.#life;
    let outcome: "done" | "failed" = "done";
    try {
      const completion = operation();
      if (completion !== undefined) await completion;
    } catch {
      outcome = "failed";
    }
    return life === this.#life && !this.#file.dead ? outcome : "forgotten";
  }

  /** Returns the values that a unit may have if everything that was answered until `durableAt` is on disk. */
  #allowed(unit: number, durableAt: number): Set<number> {
    const entries = this.#history[unit]!;
    const base = entries.findLastIndex(({ answeredAt }) => answeredAt <= durableAt);
    return new Set(entries.slice(base).flatMap(({ values }) => [...values]));
  }

  async #crash(): Promise<void> {
    // Let answers from before the crash reach the guest.
    await settle();
    const powerLost = this.#random.chance(0.5);
    this.#life++;
    this.#busy.clear();
    this.#inTransit = [];
    if (powerLost) this.#losePower();
    else {
      this.#file = this.#file.afterKill();
      this.#inner = this.#inner.afterKill();
      if (this.#hasFlushFailed) this.#forgetUnflushed();
    }
    this.#hasFlushFailed = false;
    await settle();
    const blockCount = blockCountOf(this.#source.length * UNIT_BYTES);
    this.#attach(await PresenceLog.open(this.#file, { ...this.#identity(), blockCount }));
  }

  #losePower(): void {
    this.#boot++;
    this.#file = this.#file.afterPowerLoss();
    const values = this.#inner.valuesAfterPowerLoss();
    this.#inner = new ManualBlockStore(this.#random, { values, atOnce: this.#random.pick([0, 0.5, 1]) });
    this.#forgetUnflushed();
  }

  #forgetUnflushed(): void {
    for (const [unit, entries] of this.#history.entries()) {
      const values = this.#allowed(unit, this.#flushedAt);
      entries.splice(0, entries.length, { values, answeredAt: 0 });
    }
  }

  async #finish(): Promise<void> {
    if (this.#file.dead) await this.#crash();
    this.#file.operationsLeft = Number.POSITIVE_INFINITY;
    this.#file.syncsAtOnce = true;
    this.#file.completeSync();
    const someMissing = this.#store.missing.population > 0;
    const busy = (): boolean => this.#store.missing.population > 0 || this.#inner.pending.length > 0;
    // Every operation of the guest must end too: none may wait for ever.
    for (let turn = 0; busy() || this.#busy.size > 0; turn++) {
      expect(turn, "turns to the end").toBeLessThan(10_000);
      this.#push();
      this.#deliver();
      this.#inner.completeAny();
      await settle();
    }
    expect(this.#wrong).toBeUndefined();
    if (someMissing) expect(this.#completions).toBe(1);
    await this.#checkAll();
    const begunAt = this.#clock;
    expect(await this.#driven(() => this.#store.flush())).toBe("done");
    this.#flushedAt = begunAt;
    this.#losePower();
    const options = { ...this.#identity(), blockCount: this.#store.missing.blockCount };
    expect((await PresenceLog.open(this.#file, options)).missing.population).toBe(0);
    for (const [unit, value] of this.#inner.values.entries()) this.#observe(unit, value);
    expect(this.#wrong).toBeUndefined();
  }

  async #driven(operation: () => void | Promise<void>): Promise<string | undefined> {
    let outcome: string | undefined;
    void this.#attempt(operation).then((found) => {
      outcome = found;
    });
    for (let turn = 0; turn < 1000 && outcome === undefined; turn++) {
      await settle();
      this.#inner.completeAny();
    }
    return outcome;
  }

  async #checkAll(): Promise<void> {
    const target = new Uint8Array(this.#source.length * UNIT_BYTES);
    expect(await this.#driven(() => this.#store.read(0, target))).toBe("done");
    for (const [unit, value] of bytesAsUnits(target).entries()) this.#observe(unit, value);
    expect(this.#wrong).toBeUndefined();
  }
}
