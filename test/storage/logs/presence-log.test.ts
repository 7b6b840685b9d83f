import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_COUNT_MAX } from "../../../protocol/limits.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { PresenceLog } from "../../../storage/logs/presence-log.ts";
import { CountingByteFile } from "../files/counting-byte-file.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, Random } from "../random.ts";

const IDENTITY = { generation: 2, migration: "m-1", bootId: "boot-1" };
const OPTIONS = { ...IDENTITY, blockCount: 100 };
const NEXT_BOOT = { ...OPTIONS, bootId: "boot-2" };

const newFile = (): CrashingByteFile => new CrashingByteFile(new Random(1));
const missingOf = (...blocks: number[]) => BlockBitmap.of(100, blocks);
const nothing = async (): Promise<void> => {};

describe("presence log: which blocks are still missing", () => {
  it("a new presence log is durable, and does not change with the caller's bitmap", async () => {
    const file = newFile();
    const missing = missingOf(1, 2, 3, 99);
    const log = await PresenceLog.create(file, { ...IDENTITY, missing });
    missing.clear();
    expect([...log.missing]).toEqual([1, 2, 3, 99]);
    expect([...(await PresenceLog.open(file.afterPowerLoss(), NEXT_BOOT)).missing]).toEqual([1, 2, 3, 99]);
  });

  it("blocks marked present are still present after a kill -9; after a power loss, only the flushed ones are", async () => {
    const file = newFile();
    const log = await PresenceLog.create(file, { ...IDENTITY, missing: BlockBitmap.full(100) });
    log.markPresent({ start: 0, count: 10 });
    await log.flush(nothing);
    log.markPresent({ start: 50, count: 50 });
    const killed = await PresenceLog.open(file.afterKill(), OPTIONS);
    expect([...killed.missing.runs()]).toEqual([{ start: 10, count: 40 }]);
    const rebooted = await PresenceLog.open(file.afterPowerLoss(), NEXT_BOOT);
    expect([...rebooted.missing.runs()]).toEqual([{ start: 10, count: 90 }]);
  });

  it("blocks that are present but not flushed count as missing after a power loss", async () => {
    const options = { ...IDENTITY, missing: missingOf(1), unflushed: missingOf(1, 2, 3) };
    const unflushed = newFile();
    expect([...(await PresenceLog.create(unflushed, options)).missing]).toEqual([1]);
    expect([...(await PresenceLog.open(unflushed.afterPowerLoss(), NEXT_BOOT)).missing]).toEqual([1, 2, 3]);
    const file = newFile();
    await PresenceLog.create(file, options);
    const next = file.afterKill();
    const killed = await PresenceLog.open(next, OPTIONS);
    expect([...killed.missing]).toEqual([1]);
    await killed.flush(nothing);
    expect([...(await PresenceLog.open(next.afterPowerLoss(), NEXT_BOOT)).missing]).toEqual([1]);
  });

  it("a block counts as present on disk only after its data was flushed", async () => {
    const file = newFile();
    const log = await PresenceLog.create(file, { ...IDENTITY, missing: BlockBitmap.full(100) });
    log.markPresent({ start: 0, count: 10 });
    const operations = file.operations;
    const { promise, resolve } = Promise.withResolvers<void>();
    const flushed = log.flush(() => promise);
    // Mark a block as present while a flush is running. The flush may have missed the data of this block, so another
    // flush is needed.
    log.markPresent({ start: 20, count: 1 });
    expect(file.operations).toBe(operations + 1);
    expect(log.flushNeeded).toBe(true);
    resolve();
    await flushed;
    const rebooted = await PresenceLog.open(file.afterPowerLoss(), NEXT_BOOT);
    expect([...rebooted.missing.runs()]).toEqual([{ start: 10, count: 90 }]);
  });

  it("if the flush of the data fails, the blocks still count as missing on disk, and another flush is needed", async () => {
    const file = newFile();
    const log = await PresenceLog.create(file, { ...IDENTITY, missing: missingOf(5) });
    log.markPresent({ start: 5, count: 1 });
    await expect(log.flush(() => Promise.reject(new Error("EIO")))).rejects.toThrow("EIO");
    expect(log.flushNeeded).toBe(true);
    expect((await PresenceLog.open(file.afterPowerLoss(), NEXT_BOOT)).missing.population).toBe(1);
  });

  it.each([
    { flushed: [], missing: [5, 6, 7] },
    { flushed: [5], missing: [6, 7] },
  ])(
    "after a failed flush and a kill -9, blocks $missing are missing again",
    async ({ flushed, missing }) => {
      const file = newFile();
      const log = await PresenceLog.create(file, { ...IDENTITY, missing: missingOf(5, 6, 7) });
      for (const start of flushed) {
        log.markPresent({ start, count: 1 });
        await log.flush(nothing);
      }
      log.markPresent({ start: 6, count: 1 });
      await expect(log.flush(() => Promise.reject(new Error("EIO")))).rejects.toThrow("EIO");
      log.markPresent({ start: 7, count: 1 });
      expect([...(await PresenceLog.open(file.afterKill(), OPTIONS)).missing]).toEqual(missing);
    },
  );

  it("after a kill -9, the next flush also covers blocks that were marked before", async () => {
    const file = newFile();
    const log = await PresenceLog.create(file, { ...IDENTITY, missing: missingOf(5, 6) });
    log.markPresent({ start: 5, count: 1 });
    const next = file.afterKill();
    const killed = await PresenceLog.open(next, OPTIONS);
    expect(killed.flushNeeded).toBe(true);
    await killed.flush(nothing);
    expect([...(await PresenceLog.open(next.afterPowerLoss(), NEXT_BOOT)).missing]).toEqual([6]);
  });

  it("the new blocks of a vbd that grows are present, and missing ones stay missing", async () => {
    const file = newFile();
    const log = await PresenceLog.create(file, { ...IDENTITY, missing: missingOf(5, 99) });
    log.grow(300);
    expect([log.missing.blockCount, ...log.missing]).toEqual([300, 5, 99]);
    log.markPresent({ start: 5, count: 1 });
    const grown = { ...OPTIONS, blockCount: 300 };
    const killed = await PresenceLog.open(file.afterKill(), grown);
    expect([killed.missing.blockCount, ...killed.missing]).toEqual([300, 99]);
    await killed.flush(nothing);
    const next = file.afterPowerLoss();
    const rebooted = await PresenceLog.open(next, { ...grown, bootId: "boot-2" });
    expect([...rebooted.missing]).toEqual([5, 99]);
    rebooted.markPresent({ start: 99, count: 1 });
    await rebooted.flush(nothing);
    const last = await PresenceLog.open(next.afterPowerLoss(), {
      ...grown,
      bootId: "boot-3",
      blockCount: 400,
    });
    expect([...last.missing]).toEqual([5]);
  });

  it("for the largest vbd with few missing blocks, a presence log reads and writes less than 8 MiB", async () => {
    const folder = mkdtempSync(join(tmpdir(), "presence-log-"));
    const path = join(folder, "log");
    const file = new CountingByteFile(FdByteFile.create(path));
    const blocks = Array.from({ length: 50 }, (_, index) => index * 80_000_123);
    const missing = BlockBitmap.of(BLOCK_COUNT_MAX, blocks);
    let log = await PresenceLog.create(file, { ...IDENTITY, missing });
    for (const bootId of ["boot-1", "boot-2", "boot-3"]) {
      log.markPresent({ start: log.missing.next()!, count: 1 });
      await log.flush(nothing);
      await log.close();
      file.reopen(FdByteFile.open(path));
      log = await PresenceLog.open(file, { ...IDENTITY, bootId, blockCount: BLOCK_COUNT_MAX });
    }
    expect([...log.missing]).toEqual(blocks.slice(3));
    expect(file.bytes).toBeLessThan(8 << 20);
    await log.close();
    rmSync(folder, { recursive: true });
  });

  it("a damaged presence log, or one of another migration, is refused with STORAGE_CORRUPT", async () => {
    const file = newFile();
    const log = await PresenceLog.create(file, { ...IDENTITY, missing: missingOf(5, 6) });
    log.markPresent({ start: 5, count: 1 });
    await log.flush(nothing);
    const open = (options: typeof OPTIONS, damage?: (next: CrashingByteFile) => void) => {
      const next = file.afterKill();
      damage?.(next);
      return PresenceLog.open(next, options);
    };
    await expect(open(OPTIONS)).resolves.toBeInstanceOf(PresenceLog);
    const corrupt = { code: "STORAGE_CORRUPT" };
    await expect(open({ ...OPTIONS, blockCount: 99 })).rejects.toMatchObject(corrupt);
    await expect(open({ ...OPTIONS, generation: 3 })).rejects.toMatchObject(corrupt);
    await expect(open({ ...OPTIONS, migration: "m-2" })).rejects.toMatchObject(corrupt);
    await expect(open(OPTIONS, (next) => next.pwrite(30, Uint8Array.of(9)))).rejects.toMatchObject(corrupt);
    await expect(open(OPTIONS, (next) => next.pwrite(4096 + 12, Uint8Array.of(0x80)))).rejects.toMatchObject(
      corrupt,
    );
    // Change the file so that a block is missing in the volatile map, but present in the durable one. The product
    // never writes this, so the file must count as damaged.
    await expect(open(OPTIONS, (next) => next.pwrite(4096, Uint8Array.of(0x60)))).rejects.toMatchObject(
      corrupt,
    );
    await expect(PresenceLog.open(newFile(), OPTIONS)).rejects.toMatchObject(corrupt);
    await expect(
      PresenceLog.open(new CrashingByteFile(new Random(1), new Uint8Array(20000)), OPTIONS),
    ).rejects.toMatchObject(corrupt);
  });

  it("a crash while a presence log is created leaves the new log, the earlier one, or one that is refused", async () => {
    await forSeeds(200, async (random, seed) => {
      let file = new CrashingByteFile(random);
      let earlierMissing: BlockBitmap | undefined;
      if (random.chance(0.5)) {
        // Begin with a file that already has a log, either of another migration or of an earlier attempt of this one.
        // Some of these logs have written their maps, others have only the list that every log begins with.
        const migration = random.chance(0.5) ? "m-0" : IDENTITY.migration;
        const before = { ...IDENTITY, migration, missing: BlockBitmap.full(100) };
        const earlier = await PresenceLog.create(file, before);
        if (random.chance(0.5)) {
          earlier.markPresent({ start: 0, count: 10 });
          await earlier.flush(nothing);
        }
        if (migration === IDENTITY.migration) earlierMissing = earlier.missing;
        file = file.afterKill();
      }
      file.operationsLeft = seed % 9;
      const missing = missingOf(3, 4, 5);
      const created = await PresenceLog.create(file, { ...IDENTITY, missing }).then(
        () => true,
        () => false,
      );
      const powerLost = random.chance(0.5);
      const next = powerLost ? file.afterPowerLoss() : file.afterKill();
      const opened = await PresenceLog.open(next, powerLost ? NEXT_BOOT : OPTIONS).then(
        (log) => {
          if (log.missing.equals(missing)) return "begun";
          // The crash came before the new log was on disk, so the file may still have the earlier log. Anything else
          // is a mixture of both logs, which must never be found.
          return earlierMissing !== undefined && log.missing.equals(earlierMissing) ? "earlier" : "torn";
        },
        (error) => (error.code === "STORAGE_CORRUPT" ? "corrupt" : error),
      );
      if (created) expect(opened).toBe("begun");
      else expect(["begun", "earlier", "corrupt"]).toContain(opened);
    });
  });

  it("after any crashes, no flushed block is missing, and no block that never arrived is present", async () => {
    await forSeeds(300, async (random) => {
      let file = new CrashingByteFile(random);
      let boot = 1;
      const all = Array.from({ length: 100 }, (_, block) => block);
      const isMissing = all.map(() => random.chance(0.8));
      const missing = missingOf(...all.filter((block) => isMissing[block]));
      const unflushed = missingOf(...all.filter(() => random.chance(0.5)));
      let log = await PresenceLog.create(file, { ...IDENTITY, missing, unflushed });
      const marked = new Set(all.filter((block) => !isMissing[block]));
      const flushed = new Set([...marked].filter((block) => !unflushed.has(block)));
      for (let life = 0; life < 5; life++) {
        file.operationsLeft = random.below(12);
        try {
          for (;;) {
            if (random.chance(0.3)) {
              const before = [...marked];
              await log.flush(nothing);
              for (const block of before) flushed.add(block);
            } else {
              const start = random.below(100);
              const count = 1 + random.below(Math.min(20, 100 - start));
              for (let block = start; block < start + count; block++) marked.add(block);
              log.markPresent({ start, count });
            }
          }
        } catch (error) {
          if (!file.dead) throw error;
        }
        let opened: PresenceLog | undefined;
        while (opened === undefined) {
          const powerLost = random.chance(0.5);
          if (powerLost) boot++;
          file = powerLost ? file.afterPowerLoss() : file.afterKill();
          if (random.chance(0.5)) file.operationsLeft = random.below(4);
          const dying = file;
          opened = await PresenceLog.open(file, { ...OPTIONS, bootId: `boot-${boot}` }).catch((error) => {
            if (!dying.dead) throw error;
            return undefined;
          });
        }
        log = opened;
        for (const block of flushed) expect(log.missing.has(block), `block ${block} was flushed`).toBe(false);
        for (let block = 0; block < 100; block++) {
          if (!log.missing.has(block)) expect(marked.has(block), `block ${block} never came`).toBe(true);
          else marked.delete(block);
        }
      }
    });
  });
});
