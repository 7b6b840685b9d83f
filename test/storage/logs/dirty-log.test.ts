import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, type Random, settle } from "../random.ts";
import { NEXT_BOOT, newFile, OPTIONS, trusted } from "./dirty-log-stage.ts";

describe("when a dirty log covers blocks, that is, records them before they are written", () => {
  it("a write may begin once its block is durably in the dirty log; a second write needs no disk access", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    const operations = file.operations;
    const covered = log.cover(10, 3);
    expect(covered).toBeInstanceOf(Promise);
    expect(log.written.has(10)).toBe(false);
    await covered;
    expect([...log.written]).toEqual([10, 11, 12]);
    expect(file.operations).toBeGreaterThan(operations);
    const after = file.operations;
    expect(log.cover(10, 3)).toBeUndefined();
    expect(log.cover(12, 1)).toBeUndefined();
    expect(file.operations).toBe(after);
  });

  it("a write to another block of an active region needs no sync of the dirty log", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(8, 1);
    const syncs = file.syncCount;
    expect(log.cover(9, 7)).toBeUndefined();
    expect(file.syncCount).toBe(syncs);
    expect(log.written.population).toBe(8);
  });

  it("a second write of a block waits for the dirty log as long as the first one does", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    file.syncsAtOnce = false;
    const first = log.cover(0, 1);
    let second = false;
    const covered = Promise.resolve(log.cover(0, 1)).then(() => {
      second = true;
    });
    await settle();
    expect(file.syncsPending).toBe(1);
    expect(second).toBe(false);
    file.completeSync();
    await Promise.all([first, covered]);
  });

  it("several writes that wait for the dirty log share one sync", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, { ...OPTIONS, activeRegionsMax: 8 });
    file.syncsAtOnce = false;
    const syncs = file.syncCount;
    const covers = [0, 20, 40].map((block) => log.cover(block, 1));
    await settle();
    const late = [50, 60, 70].map((block) => log.cover(block, 1));
    await settle();
    file.completeSync();
    await Promise.all(covers);
    await settle();
    file.completeSync();
    await Promise.all(late);
    expect(file.syncCount - syncs).toBe(2);
  });

  it("one write may cover more regions of the dirty log than may be active", async () => {
    const log = await DirtyLog.create(newFile(), { ...OPTIONS, activeRegionsMax: 1 });
    await Promise.all([log.cover(0, 100), log.cover(50, 2)]);
    expect(log.written.population).toBe(100);
  });

  it("after a failed sync of the dirty log, all writes fail, and the log is not trusted when it is opened again", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    file.syncsAtOnce = false;
    const covers = [0, 20].map(async (block) => log.cover(block, 1));
    await settle();
    file.failSync();
    for (const cover of covers) await expect(cover).rejects.toMatchObject({ code: "STORAGE_IO" });
    expect(() => log.cover(90, 1)).toThrow("STORAGE_IO");
    expect(() => log.flush()).toThrow("STORAGE_IO");
    await log.close({ clean: true });
    expect(await DirtyLog.open(file.afterKill(), OPTIONS)).toEqual({
      trusted: false,
      reason: "a write to its disk failed",
    });
  });
});

describe("when all regions of a dirty log are active", () => {
  it.each([
    ["after a power loss every block counts as written", true, 100],
    ["after a kill -9 only the written blocks do", false, 6],
  ])(
    "while all regions of the dirty log are active, no write waits for it; %s",
    async (_, isPowerLost, known) => {
      const file = newFile();
      const log = await DirtyLog.create(file, OPTIONS);
      await log.coverAll();
      const syncs = file.syncCount;
      for (const block of [1, 20, 40, 60, 80, 99]) expect(log.cover(block, 1)).toBeUndefined();
      expect(file.syncCount).toBe(syncs);
      const next = isPowerLost
        ? await DirtyLog.open(file.afterPowerLoss(), NEXT_BOOT)
        : await DirtyLog.open(file.afterKill(), OPTIONS);
      expect(trusted(next).written.population).toBe(known);
    },
  );

  it("DirtyLog.coverEach leaves only those regions active that were written meanwhile", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.coverAll();
    expect(log.cover(99, 1)).toBeUndefined();
    await log.coverEach();
    expect(log.cover(20, 1)).toBeInstanceOf(Promise);
    await log.cover(20, 1);
    const { written } = trusted(await DirtyLog.open(file.afterPowerLoss(), NEXT_BOOT));
    expect([...written]).toEqual([16, 17, 18, 19, 20, 21, 22, 23, 99]);
  });

  it("a dirty log can be opened with all regions active", async () => {
    const file = newFile();
    await (await DirtyLog.create(file, OPTIONS)).close({ clean: true });
    const next = file.afterKill();
    const log = trusted(await DirtyLog.open(next, { ...OPTIONS, coversAll: true }));
    expect(log.cover(50, 1)).toBeUndefined();
    const { written } = trusted(await DirtyLog.open(next.afterPowerLoss(), NEXT_BOOT));
    expect(written.population).toBe(OPTIONS.blockCount);
  });
});

describe("when a dirty log is flushed", () => {
  it("flushing a dirty log syncs only if there are new marks", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    expect(log.flush()).toBeUndefined();
    await log.cover(0, 1);
    await log.flush();
    expect(log.flush()).toBeUndefined();
    log.cover(1, 1);
    expect(log.flush()).toBeInstanceOf(Promise);
  });
});

describe("dirty log under random writes, syncs and crashes", () => {
  it("a dirty log forgets no write, and adds only blocks of active regions", async () => {
    await forSeeds(400, async (random) => {
      const history = new DirtyLogHistory(random, { isWide: false });
      await history.run();
    });
  });

  it("a dirty log forgets no write if all its regions are active at times", async () => {
    await forSeeds(400, async (random) => {
      const history = new DirtyLogHistory(random, { isWide: true });
      await history.run();
    });
  });

  it("a dirty log forgets no write if its disk is full at times", async () => {
    await forSeeds(200, async (random) => {
      const history = new DirtyLogHistory(random, { isWide: random.chance(0.5), isFullAtTimes: true });
      await history.run();
    });
  });
});

/**
 * Several runs of one log, one after the other. In each, there are random writes and slow syncs, and a crash at any
 * operation ends the run.
 */
class DirtyLogHistory {
  readonly #random: Random;
  readonly #isWide: boolean;
  readonly #isFullAtTimes: boolean;
  readonly #options;
  readonly #requested = new Set<number>();
  readonly #issued = new Set<number>();
  /**
   * True once any block may count as written. This is so after `coverAll`, and if the disk is full at times, because
   * the log then gives up its map of written blocks.
   */
  #wasAll = false;
  #boot = 1;

  /**
   * `isWide`: sometimes all blocks of the vbd are marked as about to be written. `isFullAtTimes`: the disk is full
   * for some of the time.
   */
  constructor(
    random: Random,
    { isWide, isFullAtTimes = false }: { isWide: boolean; isFullAtTimes?: boolean },
  ) {
    this.#random = random;
    this.#isFullAtTimes = isFullAtTimes;
    this.#wasAll = isFullAtTimes;
    this.#isWide = isWide;
    this.#options = {
      blockCount: 1 + random.below(400),
      generation: 1,
      regionBlocks: 8,
      activeRegionsMax: 1 + random.below(6),
    };
  }

  async run(): Promise<void> {
    let file = new CrashingByteFile(this.#random);
    let log = await DirtyLog.create(file, this.#withBoot());
    for (let life = 0; life < 4; life++) {
      await this.#live(file, log);
      const powerLost = this.#random.chance(0.5);
      ({ file, log } = await this.#reopen(file, powerLost));
      for (const block of this.#issued)
        expect(log.written.has(block), `block ${block} was written`).toBe(true);
      for (const block of log.written) {
        const known = this.#wasAll || this.#requested.has(block) || this.#inRequestedRegion(block);
        expect(known, `block ${block} was never near a write`).toBe(true);
      }
    }
  }

  async #live(file: CrashingByteFile, log: DirtyLog): Promise<void> {
    file.syncsAtOnce = false;
    file.operationsLeft = this.#random.chance(0.7) ? this.#random.below(30) : Number.POSITIVE_INFINITY;
    const steps = this.#random.below(40);
    for (let step = 0; step < steps && !file.dead; step++) {
      if (this.#isFullAtTimes) this.#fillOrFree(file);
      const action = this.#random.below(10);
      if (action < 5) this.#cover(log);
      else if (action < 9) file.completeSync();
      else
        void Promise.resolve()
          .then(() => this.#flushOrChange(log))
          .catch(() => {});
      if (this.#random.chance(0.6)) await settle();
    }
  }

  #fillOrFree(file: CrashingByteFile): void {
    if (this.#random.chance(0.1)) file.failSync("ENOSPC");
    if (this.#random.chance(0.2)) file.fullFrom = this.#random.pick([8192, Number.POSITIVE_INFINITY]);
  }

  #flushOrChange(log: DirtyLog): unknown {
    if (this.#isFullAtTimes && this.#random.chance(0.5)) return log.storeMapAgain();
    if (!this.#isWide) return log.flush();
    this.#wasAll = true;
    return this.#random.pick([() => log.flush(), () => log.coverAll(), () => log.coverEach()])();
  }

  #cover(log: DirtyLog): void {
    const { blockCount } = this.#options;
    const start = this.#random.below(blockCount);
    const count = 1 + this.#random.below(Math.min(this.#random.pick([1, 4, 40]), blockCount - start));
    const blocks = Array.from({ length: count }, (_, index) => start + index);
    for (const block of blocks) this.#requested.add(block);
    const issue = (): void => {
      for (const block of blocks) this.#issued.add(block);
    };
    try {
      const covered = log.cover(start, count);
      if (covered === undefined) issue();
      else covered.then(issue, () => {});
    } catch {
      // The log's process was killed during this call. The next run begins after this.
    }
  }

  async #reopen(
    file: CrashingByteFile,
    powerLost: boolean,
  ): Promise<{ file: CrashingByteFile; log: DirtyLog }> {
    for (;;) {
      if (powerLost) this.#boot++;
      file = powerLost ? file.afterPowerLoss() : file.afterKill();
      // The next run may crash while it opens the log.
      file.operationsLeft = this.#random.chance(0.4) ? this.#random.below(6) : Number.POSITIVE_INFINITY;
      try {
        const opening = await DirtyLog.open(file, this.#withBoot());
        if (opening.trusted || !this.#isFullAtTimes) return { file, log: trusted(opening) };
        // Do what the product does with a log that is not trusted: create it again, with every block written.
        const all = BlockBitmap.full(this.#options.blockCount);
        return { file, log: await DirtyLog.create(file, this.#withBoot(), all) };
      } catch (error) {
        if (!file.dead) throw error;
        powerLost = this.#random.chance(0.5);
      }
    }
  }

  #withBoot() {
    return { ...this.#options, bootId: `boot-${this.#boot}` };
  }

  #inRequestedRegion(block: number): boolean {
    const region = Math.floor(block / 8);
    for (let near = region * 8; near < region * 8 + 8; near++) if (this.#requested.has(near)) return true;
    return false;
  }
}
