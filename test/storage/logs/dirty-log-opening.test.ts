import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, Random } from "../random.ts";
import { attempt, NEXT_BOOT, newFile, OPTIONS, trusted } from "./dirty-log-stage.ts";

describe("when a dirty log is opened", () => {
  it("a dirty log has exactly the written blocks after a kill -9", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(5, 10);
    await log.cover(99, 1);
    const again = trusted(await DirtyLog.open(file.afterKill(), OPTIONS));
    expect(again.written.equals(log.written)).toBe(true);
  });

  it("after a power loss, a dirty log also counts all blocks of active regions as written", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(97, 1);
    await log.cover(9, 1);
    const again = trusted(await DirtyLog.open(file.afterPowerLoss(), NEXT_BOOT));
    expect([...again.written.runs()]).toEqual([
      { start: 8, count: 8 },
      { start: 96, count: 4 },
    ]);
  });

  it("after a clean close, a dirty log has exactly the written blocks, also after a reboot", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(5, 10);
    await log.close({ clean: true });
    const again = trusted(await DirtyLog.open(file.afterPowerLoss(), NEXT_BOOT));
    expect([...again.written.runs()]).toEqual([{ start: 5, count: 10 }]);
  });

  it("a dirty log that was opened again no longer counts as cleanly closed", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.close({ clean: true });
    const next = file.afterKill();
    const again = trusted(await DirtyLog.open(next, OPTIONS));
    await again.cover(0, 1);
    const third = trusted(await DirtyLog.open(next.afterPowerLoss(), NEXT_BOOT));
    expect(third.written.population).toBe(8);
  });

  it("a dirty log that is damaged or belongs to another vbd or generation is not trusted, with the reason", async () => {
    const file = newFile();
    await DirtyLog.create(file, OPTIONS);
    const reasonFor = async (options: typeof OPTIONS, damage?: (next: CrashingByteFile) => void) => {
      const next = file.afterKill();
      damage?.(next);
      const opening = await DirtyLog.open(next, options);
      return opening.trusted ? undefined : opening.reason;
    };
    expect(await reasonFor(OPTIONS)).toBeUndefined();
    expect(await reasonFor({ ...OPTIONS, blockCount: 99 })).toBe("its blockCount is 100 and not 99");
    expect(await reasonFor({ ...OPTIONS, generation: 4 })).toBe("its generation is 3 and not 4");
    expect(await reasonFor({ ...OPTIONS, regionBlocks: 16 })).toBe("its scale is 8 and not 16");
    expect(await reasonFor(OPTIONS, (next) => next.pwrite(20, Uint8Array.of(1)))).toBe(
      "its header is damaged",
    );
    expect(await DirtyLog.open(new CrashingByteFile(new Random(1)), OPTIONS)).toMatchObject({
      trusted: false,
    });
    expect(await DirtyLog.open(new CrashingByteFile(new Random(1), new Uint8Array(9000)), OPTIONS)).toEqual({
      trusted: false,
      reason: "it is not a log of the expected kind",
    });
  });

  it("a dirty log that a tracker owns is trusted only with that tracker, until the tracker gives it up", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(3, 1);
    await log.setOwner("tracker-1");
    await log.close({ clean: true });

    const opening = await DirtyLog.open(file, OPTIONS);
    expect(opening).toMatchObject({ trusted: false, reason: expect.stringContaining("tracker-1") });
    expect((await DirtyLog.open(file, { ...OPTIONS, owners: ["tracker-2"] })).trusted).toBe(false);

    const owned = trusted(await DirtyLog.open(file, { ...NEXT_BOOT, owners: ["tracker-2", "tracker-1"] }));
    expect(owned.owner).toBe("tracker-1");
    await owned.cover(4, 1);
    await owned.setOwner("");
    await owned.close({ clean: true });
    const log2 = trusted(await DirtyLog.open(file, { ...NEXT_BOOT, owners: ["tracker-3"] }));
    expect([log2.owner, [...log2.written]]).toEqual(["", [3, 4]]);
  });

  it("the owner of a dirty log is on disk before setOwner returns", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.setOwner("tracker-1");
    expect((await DirtyLog.open(file.afterPowerLoss(), NEXT_BOOT)).trusted).toBe(false);
  });

  it("a dirty log with damaged active regions, or with bits beyond the last block, is not trusted", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    await log.cover(0, 1);
    await log.flush();
    const damaged = file.afterKill();
    damaged.pwrite(4096, Uint8Array.of(77));
    expect(await DirtyLog.open(damaged.afterKill(), NEXT_BOOT)).toEqual({
      trusted: false,
      reason: "its list of recently written regions is damaged",
    });
    const beyond = file.afterKill();
    beyond.pwrite(8192 + 12, Uint8Array.of(0x10));
    expect(await DirtyLog.open(beyond, OPTIONS)).toMatchObject({ trusted: false });
  });

  it("a truncated dirty log is not trusted", async () => {
    const file = newFile();
    await DirtyLog.create(file, OPTIONS);
    const bytes = new Uint8Array(file.size() - 1);
    file.pread(0, bytes);
    expect(await DirtyLog.open(new CrashingByteFile(new Random(1), bytes), OPTIONS)).toMatchObject({
      trusted: false,
    });
  });
});

describe("when a dirty log gets the blocks that a tracker saw", () => {
  it("added blocks stay in the dirty log after a crash at any step, together with blocks written meanwhile", async () => {
    await forSeeds(300, async (random, seed) => {
      const file = new CrashingByteFile(random);
      const log = await DirtyLog.create(file, OPTIONS);
      await log.cover(16, 1);
      const seen = BlockBitmap.of(100, [1, 17, 18, 50, 99]);
      file.operationsLeft = seed % 7;
      const covered = [16];
      const adding = log.add(random.chance(0.3) ? BlockBitmap.full(100) : seen).then(
        () => covered.push(...seen),
        () => {},
      );
      // While `add` runs, write block 19. The region of this block (a group of blocks) is already recorded as active,
      // so the write need not wait. Its mark is in the same byte of the log's map as the marks of blocks 17 and 18,
      // which `add` sets.
      if (!file.dead && attempt(() => log.cover(19, 1) === undefined)) covered.push(19);
      await adding;
      const powerLost = random.chance(0.5);
      const next = powerLost ? file.afterPowerLoss() : file.afterKill();
      const { written } = trusted(await DirtyLog.open(next, powerLost ? NEXT_BOOT : OPTIONS));
      for (const block of covered) expect(written.has(block), `block ${block}`).toBe(true);
    });
  });

  it("adding blocks to a dirty log takes at most two syncs, however scattered they are", async () => {
    const file = newFile();
    const log = await DirtyLog.create(file, OPTIONS);
    const syncs = file.syncCount;
    await log.add(BlockBitmap.of(100, [1, 11, 21, 31, 41, 51, 61, 71, 81, 91]));
    expect(file.syncCount - syncs).toBeLessThanOrEqual(2);
    expect(log.written.population).toBe(10);
  });
});

describe("when a dirty log is created for the next generation in the same file", () => {
  it("a crash during a change of generation leaves the old dirty log or the new one, or an untrusted file", async () => {
    await forSeeds(300, async (random, seed) => {
      const file = new CrashingByteFile(random);
      const log = await DirtyLog.create(file, OPTIONS);
      await log.cover(0, 50);
      await log.flush();
      file.operationsLeft = seed % 8;
      await DirtyLog.create(file, { ...OPTIONS, generation: 4 }).catch(() => {});
      const powerLost = random.chance(0.5);
      const next = () => (powerLost ? file.afterPowerLoss() : file.afterKill());
      const bootId = powerLost ? "boot-2" : "boot-1";
      const old = await DirtyLog.open(next(), { ...OPTIONS, bootId });
      if (old.trusted) expect(old.log.written.population).toBeGreaterThanOrEqual(50);
      const young = await DirtyLog.open(next(), { ...OPTIONS, bootId, generation: 4 });
      if (young.trusted) expect(young.log.written.population).toBe(0);
      if (file.operationsLeft > 0) expect(young.trusted).toBe(true);
    });
  });
});

describe("when a dirty log is created with every block written", () => {
  it.each(["afterKill", "afterPowerLoss"] as const)(
    "a crash while a full dirty log is created (%s) leaves one with every block written, or an untrusted file",
    async (crash) => {
      let isMade = false;
      for (let operations = 1; !isMade; operations++) {
        const used = newFile();
        await (await DirtyLog.create(used, { ...OPTIONS, generation: 2 })).close({ clean: true });
        const file = used.afterKill();
        file.operationsLeft = operations;
        await DirtyLog.create(file, NEXT_BOOT, BlockBitmap.full(100)).catch((error: unknown) => {
          if (!file.dead) throw error;
        });
        isMade = !file.dead;
        file.operationsLeft = Number.POSITIVE_INFINITY;
        const opening = await DirtyLog.open(isMade ? file : file[crash](), NEXT_BOOT);
        if (opening.trusted) expect(opening.log.written.population, `${operations}`).toBe(100);
        else expect(isMade).toBe(false);
        expect(operations).toBeLessThan(100);
      }
    },
  );
});
