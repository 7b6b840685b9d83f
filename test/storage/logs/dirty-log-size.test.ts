import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_COUNT_MAX } from "../../../protocol/limits.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { encodeLogHeader } from "../../../storage/logs/log-header.ts";
import { CountingByteFile } from "../files/counting-byte-file.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, settle } from "../random.ts";
import { NEXT_BOOT, newFile, OPTIONS, trusted } from "./dirty-log-stage.ts";

describe("dirty log of a large vbd", () => {
  it("for the largest vbd with few written blocks, a dirty log reads and writes less than 8 MiB", async () => {
    const folder = mkdtempSync(join(tmpdir(), "dirty-log-"));
    const path = join(folder, "log");
    const options = { blockCount: BLOCK_COUNT_MAX, generation: 1, bootId: "boot-1" };
    const file = new CountingByteFile(FdByteFile.create(path));
    let log = await DirtyLog.create(file, options);
    const blocks = Array.from({ length: 50 }, (_, index) => index * 80_000_123);
    await log.add(BlockBitmap.of(BLOCK_COUNT_MAX, blocks));
    await log.cover(BLOCK_COUNT_MAX - 1, 1);
    await log.close({ clean: false });
    for (const bootId of ["boot-1", "boot-2"]) {
      file.reopen(FdByteFile.open(path));
      log = trusted(await DirtyLog.open(file, { ...options, bootId }));
      for (const block of blocks) expect(log.written.has(block)).toBe(true);
      expect(log.written.population).toBeLessThan(2000);
      await log.close({ clean: false });
    }
    // Create the log again with all blocks written, as is done for a log that is not trusted. Then begin the next
    // generation (a new stay of the domain on this host), in which no block has been written.
    file.reopen(FdByteFile.open(path));
    const next = { ...options, bootId: "boot-2" };
    await DirtyLog.create(file, next, BlockBitmap.full(BLOCK_COUNT_MAX));
    await (await DirtyLog.create(file, { ...next, generation: 2 })).close({ clean: true });
    expect(file.bytes).toBeLessThan(8 << 20);
    rmSync(folder, { recursive: true });
  });

  it("a dirty log from an older release, which has no index, opens with all its blocks", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(5, 1);
    await log.cover(99, 1);
    await log.close({ clean: true });
    const { generation, blockCount, bootId, regionBlocks: scale } = OPTIONS;
    const header = {
      magic: "SJdirty1",
      state: "clean",
      owner: "",
      generation,
      blockCount,
      bootId,
      scale,
    } as const;
    file.pwrite(0, encodeLogHeader(header));
    file.pwrite(512, new Uint8Array(4096 - 512));
    for (const _ of ["without an index", "with the one that it got"]) {
      const again = trusted(await DirtyLog.open(file, OPTIONS));
      expect([...again.written]).toEqual([5, 99]);
      await again.close({ clean: true });
    }
  });
});

describe("dirty log of a vbd that grows", () => {
  const GROWN = { ...OPTIONS, blockCount: 300 };
  /**
   * The blocks that count as written after the vbd has grown from 100 blocks to 300: all new ones, and block 99.
   * Block 99 was the last one, so it may have been short, and then has new bytes at its end.
   */
  const NEW_BLOCKS = { start: 99, count: 201 };

  it.each(["while it is closed", "while it is open"])(
    "after a vbd has grown (%s), its new blocks count as written",
    async (when) => {
      const file = newFile();
      let log = await DirtyLog.create(file, OPTIONS);
      await log.cover(5, 1);
      if (when === "while it is open") await log.grow(300);
      else {
        await log.close({ clean: true });
        log = trusted(await DirtyLog.open(file, GROWN));
      }
      expect([log.blockCount, log.written.blockCount]).toEqual([300, 300]);
      expect([...log.written.runs()]).toEqual([{ start: 5, count: 1 }, NEW_BLOCKS]);
      await log.cover(98, 202);
      // New blocks need no log write: they already count as written.
      const after = file.operations;
      expect(log.cover(299, 1)).toBeUndefined();
      expect(file.operations).toBe(after);

      const next = file.afterKill();
      expect(await DirtyLog.open(next, { ...OPTIONS, blockCount: 299 })).toEqual({
        trusted: false,
        reason: "its blockCount is 300 and not 299",
      });
      const again = trusted(await DirtyLog.open(next, GROWN));
      expect([...again.written.runs()]).toEqual([
        { start: 5, count: 1 },
        { start: 98, count: 202 },
      ]);
    },
  );

  it("after a vbd has grown, the next generation's dirty log begins with no written blocks", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.grow(300);
    await log.close({ clean: true });
    const next = await DirtyLog.create(file, { ...GROWN, generation: 4 });
    expect(next.written.population).toBe(0);
    await next.cover(250, 1);
    const again = trusted(await DirtyLog.open(file.afterKill(), { ...GROWN, generation: 4 }));
    expect([...again.written]).toEqual([250]);
  });

  it("a dirty log forgets no write if a crash interrupts the growth of its vbd", async () => {
    await forSeeds(300, async (random, seed) => {
      let file = new CrashingByteFile(random);
      const log = await DirtyLog.create(file, OPTIONS);
      const issued = [7];
      await log.cover(7, 1);
      file.operationsLeft = seed % 9;
      await log.grow(300).catch(() => {});
      let boot = 1;
      for (const blockCount of [300, 300 + random.below(100)]) {
        const isPowerLost = random.chance(0.5);
        if (isPowerLost) boot++;
        file = isPowerLost ? file.afterPowerLoss() : file.afterKill();
        const options = { ...GROWN, blockCount, bootId: `boot-${boot}` };
        file.operationsLeft = random.chance(0.5) ? random.below(6) : Number.POSITIVE_INFINITY;
        const opening = await DirtyLog.open(file, options).catch(() => undefined);
        if (opening === undefined) continue;
        const { written } = trusted(opening);
        for (const block of issued) expect(written.has(block)).toBe(true);
        expect(written.nextRun(99, blockCount)).toEqual({ start: 99, count: blockCount - 99 });
        expect(written.has(50)).toBe(false);
      }
    });
  });
});

describe("dirty log on a full disk", () => {
  const MAP_AT = 8192;

  it("on a full disk, a dirty log works without its map; after a restart, every block then counts as written", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(5, 1);
    file.fullFrom = MAP_AT;
    await log.cover(40, 2);
    await log.add(BlockBitmap.of(100, [70]));
    expect([...log.written]).toEqual([5, 40, 41, 70]);
    const { written } = trusted(await DirtyLog.open(file.afterKill(), OPTIONS));
    expect(written.population).toBe(100);
  });

  it.each(["while it is open", "when it is closed"])(
    "once there is space again, a dirty log writes its map (%s), so that a restart finds the exact blocks",
    async (when) => {
      const file = newFile();
      const log = await DirtyLog.create(file, OPTIONS);
      file.fullFrom = MAP_AT;
      await log.cover(40, 2);
      await log.storeMapAgain();
      file.fullFrom = Number.POSITIVE_INFINITY;
      if (when === "while it is open") await log.storeMapAgain();
      else await log.close({ clean: true });
      expect([...trusted(await DirtyLog.open(file.afterKill(), OPTIONS)).written]).toEqual([40, 41]);
    },
  );

  it("adding blocks with needsMap fails on a full disk, and the dirty log stays as it was", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(5, 1);
    file.fullFrom = MAP_AT;
    const added = log.add(BlockBitmap.of(100, [70]), { needsMap: true });
    await expect(added).rejects.toMatchObject({ code: "ENOSPC" });
    await log.close({ clean: true });
    expect([...trusted(await DirtyLog.open(file.afterKill(), OPTIONS)).written]).toEqual([5]);
  });

  it.each(["cover", "flush"] as const)(
    "a dirty log continues to work after a sync failed for lack of space: %s",
    async (call) => {
      const file = newFile();
      const log = await DirtyLog.create(file, OPTIONS);
      await log.cover(5, 1);
      file.syncsAtOnce = false;
      const first = Promise.resolve(call === "cover" ? log.cover(40, 1) : log.flush());
      const failed = expect(first).rejects.toMatchObject({ code: "STORAGE_FULL" });
      for (let sync = 0; sync < 2; sync++) {
        await settle();
        file.failSync("ENOSPC");
      }
      await failed;
      expect(log.written.has(40)).toBe(false);
      file.syncsAtOnce = true;
      await log.cover(40, 1);
      expect([...log.written]).toEqual([5, 40]);
      await log.close({ clean: true });
      expect([...trusted(await DirtyLog.open(file.afterPowerLoss(), NEXT_BOOT)).written]).toEqual([5, 40]);
    },
  );
});
