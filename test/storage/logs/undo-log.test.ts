import { mkdtempSync, rmSync, statSync, truncateSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { isDiskFull } from "../../../storage/errors.ts";
import { UndoLog } from "../../../storage/logs/undo-log.ts";
import {
  blockStoreContract,
  bytesOf,
  expectSameBytes,
  pattern,
} from "../../contract/block-store.contract.ts";
import { MemoryBlockStore } from "../blocks/memory-block-store.ts";
import { liftFileSizeLimit, limitFileSize } from "../file-size-limit.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { Random } from "../random.ts";

const MIB = 1 << 20;
const SIZE_BYTES = 50 * BLOCK_SIZE_BYTES + 700;
const directory = mkdtempSync(join(tmpdir(), "sojourn-undo-"));
afterAll(() => rmSync(directory, { recursive: true }));
let count = 0;
const newPath = () => join(directory, `file-${count++}`);
const block = (salt: number) => pattern(BLOCK_SIZE_BYTES, salt);
/** Many bytes that are never zero. Faster than `pattern`. */
const many = (length: number, salt: number) => Buffer.alloc(length, pattern(4099, salt));
const at = (index: number) => index * BLOCK_SIZE_BYTES;

async function filledCopy(): Promise<{ copy: MemoryBlockStore; before: Uint8Array }> {
  const copy = new MemoryBlockStore({ sizeBytes: SIZE_BYTES });
  await copy.write(0, pattern(SIZE_BYTES, 1));
  return { copy, before: await bytesOf(copy) };
}

blockStoreContract("store that saves old contents", async (options) => {
  const log = await UndoLog.open(newPath(), options);
  return log.over(FileBlockStore.create(newPath(), options));
});

describe("undo log: what a replica's blocks held at its last whole point", () => {
  it("a copy in a file goes back to its point after the daemon was killed, also its short last block", async () => {
    const [path, copyPath] = [newPath(), newPath()];
    const sizeBytes = 21 * MIB + 1234;
    const copy = FileBlockStore.create(copyPath, { sizeBytes });
    await copy.write(3 * MIB, many(16 * MIB, 1));
    await copy.write(sizeBytes - 2000, pattern(2000, 2));
    const before = await bytesOf(copy);
    const killed = await UndoLog.open(path, { sizeBytes });
    const over = killed.over(copy);
    await over.write(100, many(17 * MIB, 3));
    await over.writeZeroes(sizeBytes - 5000, 5000, { mayUnmap: true });
    await over.trim(18 * MIB, 2 * MIB);
    const log = await UndoLog.open(path, { sizeBytes });
    expect(log.savedBlocks).toBe(killed.savedBlocks);
    expect(log.savedBlocks).toBe((17 * MIB) / BLOCK_SIZE_BYTES + 1 + 2 + (2 * MIB) / BLOCK_SIZE_BYTES);
    await log.rollBack(copy);
    expectSameBytes(await bytesOf(copy), before);
    expect([log.savedBlocks, statSync(path).size]).toEqual([0, 0]);
    for (const one of [killed, log, copy]) await one.close();
  });

  it("a write reaches the copy only after the old contents are on disk, and later writes do not wait", async () => {
    const { copy, before } = await filledCopy();
    const file = new CrashingByteFile(new Random(1));
    const log = await UndoLog.load(file, { sizeBytes: SIZE_BYTES });
    const over = log.over(copy);
    file.syncsAtOnce = false;
    const written = over.write(at(3) + 5, block(9));
    while (file.syncsPending === 0) await new Promise(setImmediate);
    expectSameBytes(await bytesOf(copy), before);
    await expect(log.clear()).rejects.toThrow("being written");
    await expect(log.rollBack(copy)).rejects.toThrow("being written");
    file.completeSync();
    await written;
    expect(over.write(at(3), pattern(2 * BLOCK_SIZE_BYTES, 8))).toBeUndefined();
    file.syncsAtOnce = true;
    const next = await UndoLog.load(file.afterPowerLoss(), { sizeBytes: SIZE_BYTES });
    await next.rollBack(copy);
    expectSameBytes(await bytesOf(copy), before);
  });

  it("many writes at a time share one sync, and so do blocks that are saved before they are written", async () => {
    const { copy } = await filledCopy();
    const file = new CrashingByteFile(new Random(1));
    const log = await UndoLog.load(file, { sizeBytes: SIZE_BYTES });
    const over = log.over(copy);
    const before = file.syncCount;
    await Promise.all(Array.from({ length: 20 }, async (_, index) => over.write(at(index), block(index))));
    expect(file.syncCount - before).toBe(1);
    await over.save([30, 32, 34, 5].map((start) => ({ start, count: 1 })));
    expect(file.syncCount - before).toBe(2);
    for (const start of [30, 32, 34]) expect(over.write(at(start), block(1))).toBeUndefined();
    expect([file.syncCount - before, log.savedBlocks]).toEqual([2, 23]);
  });

  it("blocks of zeroes take no space in the log, and a long hole is not read", async () => {
    const path = newPath();
    const sizeBytes = 2 ** 40;
    const copy = FileBlockStore.create(newPath(), { sizeBytes });
    await copy.write(2 ** 39, block(1));
    await copy.write(0, new Uint8Array(8 * MIB));
    const log = await UndoLog.open(path, { sizeBytes });
    await log.over(copy).write(MIB, many(MIB, 1));
    await log.over(copy).writeZeroes(0, sizeBytes, { mayUnmap: true });
    expect(log.savedBlocks).toBe(sizeBytes / BLOCK_SIZE_BYTES);
    expect(statSync(path).blocks * 512).toBeLessThan(MIB);
    await log.rollBack(copy);
    const found = new Uint8Array(BLOCK_SIZE_BYTES);
    await copy.read(2 ** 39, found);
    expectSameBytes(found, block(1));
    await log.close();
    await copy.close();
  });

  it("a copy that has grown since its point goes back in its old part, and what was new is zero", async () => {
    const [path, copyPath] = [newPath(), newPath()];
    const copy = FileBlockStore.create(copyPath, { sizeBytes: SIZE_BYTES });
    await copy.write(0, pattern(SIZE_BYTES, 1));
    const before = await bytesOf(copy);
    const log = await UndoLog.open(path, { sizeBytes: SIZE_BYTES });
    const over = log.over(copy);
    await over.write(at(50), pattern(700, 5));
    const grownBytes = SIZE_BYTES + 10 * BLOCK_SIZE_BYTES;
    truncateSync(copyPath, grownBytes);
    await over.grow?.(grownBytes);
    await over.write(at(49), pattern(grownBytes - at(49), 6));
    await log.close();
    const next = await UndoLog.open(path, { sizeBytes: grownBytes });
    await next.rollBack(copy);
    const expected = new Uint8Array(grownBytes);
    expected.set(before);
    expectSameBytes(await bytesOf(copy), expected);
    await next.close();
    await copy.close();
  });

  it("a full disk refuses the write with STORAGE_FULL, and the copy can still go back", async () => {
    const path = newPath();
    const { copy, before } = await filledCopy();
    const log = await UndoLog.open(path, { sizeBytes: SIZE_BYTES });
    const over = log.over(copy);
    await over.write(0, block(2));
    const between = await bytesOf(copy);
    const sizeBytes = statSync(path).size;
    limitFileSize(sizeBytes + 5000);
    try {
      await expect(over.write(at(4), pattern(at(20), 3))).rejects.toMatchObject({ code: "STORAGE_FULL" });
    } finally {
      liftFileSizeLimit();
    }
    expectSameBytes(await bytesOf(copy), between);
    expect(statSync(path).size).toBe(sizeBytes);
    await over.write(at(4), pattern(at(20), 3));
    await log.rollBack(copy);
    expectSameBytes(await bytesOf(copy), before);
    await log.close();
  });

  it("a failed attempt leaves nothing in the file, and does no harm if it could not be cut off at once", async () => {
    const { copy, before } = await filledCopy();
    await copy.writeZeroes(at(10), at(5), { mayUnmap: true });
    before.fill(0, at(10), at(15));
    const file = new CrashingByteFile(new Random(1));
    const log = await UndoLog.load(file, { sizeBytes: SIZE_BYTES });
    const over = log.over(copy);
    const resize = file.resize.bind(file);
    file.fullFrom = at(8);
    await expect(over.write(at(20), pattern(at(10), 3))).rejects.toSatisfy(isDiskFull);
    expect(file.size()).toBe(0);
    file.resize = async (sizeBytes) => {
      if (sizeBytes === 0) throw new Error("EIO");
      await resize(sizeBytes);
    };
    await expect(over.write(at(20), pattern(at(10), 3))).rejects.toSatisfy(isDiskFull);
    file.fullFrom = Number.POSITIVE_INFINITY;
    file.resize = resize;
    await over.write(at(8), pattern(at(10), 3));
    const next = await UndoLog.load(file.afterPowerLoss(), { sizeBytes: SIZE_BYTES });
    await next.rollBack(copy);
    expectSameBytes(await bytesOf(copy), before);
  });

  it("after `clear`, the copy goes back to the new point", async () => {
    const { copy } = await filledCopy();
    const log = await UndoLog.open(newPath(), { sizeBytes: SIZE_BYTES });
    const over: BlockStore = log.over(copy);
    await over.write(at(1), block(2));
    await copy.flush();
    await log.clear();
    const point = await bytesOf(copy);
    expect(log.savedBlocks).toBe(0);
    await over.write(at(1), block(3));
    await log.rollBack(copy);
    expectSameBytes(await bytesOf(copy), point);
    await log.close();
  });

  it("a complete last record is not taken for a torn one when it is damaged, unless it has no seal", async () => {
    const { copy } = await filledCopy();
    const file = new CrashingByteFile(new Random(1));
    const options = { sizeBytes: SIZE_BYTES };
    await (await UndoLog.load(file, options)).over(copy).write(0, block(5));
    for (const position of [30, at(1) + 30]) {
      const damaged = file.afterKill();
      damaged.pwrite(position, Uint8Array.of(77));
      const rollBack = async () => (await UndoLog.load(damaged, options)).rollBack(copy);
      for (const _attempt of ["first", "again"])
        await expect(rollBack()).rejects.toMatchObject({ code: "STORAGE_CORRUPT" });
      await damaged.resize(at(2));
      expect((await UndoLog.load(damaged, options)).savedBlocks).toBe(0);
    }
    // Released versions write no seal.
    const unsealed = file.afterKill();
    await unsealed.resize(at(2));
    expect((await UndoLog.load(unsealed, options)).savedBlocks).toBe(1);
  });

  it("a damaged record before the last one is refused with STORAGE_CORRUPT, and changes nothing in the copy", async () => {
    const { copy } = await filledCopy();
    const file = new CrashingByteFile(new Random(1));
    const log = await UndoLog.load(file, { sizeBytes: SIZE_BYTES });
    const over = log.over(copy);
    for (let index = 0; index < 4; index++) await over.write(at(index), block(index + 5));
    const received = await bytesOf(copy);
    // Each record has a page for its header, and one for its block.
    for (const [position, savedBlocks] of [
      [at(2) + 30, undefined],
      [30, undefined],
      [at(3) + 30, 4],
    ] as const) {
      const damaged = file.afterKill();
      damaged.pwrite(position, Uint8Array.of(77));
      const loaded = UndoLog.load(damaged, { sizeBytes: SIZE_BYTES });
      const corrupt = { code: "STORAGE_CORRUPT" };
      if (savedBlocks === undefined) await expect(loaded).rejects.toMatchObject(corrupt);
      else {
        expect((await loaded).savedBlocks).toBe(savedBlocks);
        await expect((await loaded).rollBack(copy)).rejects.toMatchObject(corrupt);
      }
    }
    const restored = received.slice();
    restored.set(pattern(SIZE_BYTES, 1).subarray(at(2), at(4)), at(2));
    expectSameBytes(await bytesOf(copy), restored);
  });
});
