import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { MissingBlockStore } from "../../../storage/logs/missing-block-store.ts";
import { PresenceLog } from "../../../storage/logs/presence-log.ts";
import {
  blockStoreContract,
  bytesOf,
  expectSameBytes,
  pattern,
} from "../../contract/block-store.contract.ts";
import { bytesAsUnits, ManualBlockStore, UNIT_BYTES, unitsAsBytes } from "../blocks/manual-block-store.ts";
import { MemoryBlockStore } from "../blocks/memory-block-store.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { Random, settle } from "../random.ts";

const IDENTITY = { generation: 2, migration: "m-1", bootId: "boot-1" };

async function presenceOf(missing: BlockBitmap): Promise<PresenceLog> {
  return PresenceLog.create(new CrashingByteFile(new Random(1)), { ...IDENTITY, missing });
}

/** What the disk has from an old replica. This must never be read where blocks are missing. */
const STALE = 0xbad;

/**
 * Runs the tests that every store has to pass, on a vbd of which every block is missing. The source has only zeroes,
 * and answers each request a little later.
 */
blockStoreContract("store with missing blocks", async ({ sizeBytes }) => {
  const inner = new MemoryBlockStore({ sizeBytes });
  inner.write(0, pattern(sizeBytes, STALE));
  const store: MissingBlockStore = new MissingBlockStore({
    store: inner,
    presence: await presenceOf(BlockBitmap.full(blockCountOf(sizeBytes))),
    pull: (runs) =>
      setImmediate(() => void (async () => store.arrive([], runs, new Uint8Array(0)))().catch(() => {})),
  });
  return store;
});

type World = { store: MissingBlockStore; pulls: BlockRun[]; completions: () => number };

async function worldOf(inner: BlockStore, missing: Iterable<number>): Promise<World> {
  const blocks = BlockBitmap.of(blockCountOf(inner.sizeBytes), missing);
  const pulls: BlockRun[] = [];
  let completions = 0;
  const store = new MissingBlockStore({
    store: inner,
    presence: await presenceOf(blocks),
    pull: (runs) => pulls.push(...runs),
    onComplete: () => completions++,
  });
  return { store, pulls, completions: () => completions };
}

/**
 * Makes the disk under the tested store, with `blocks` blocks of outdated contents. `atOnce`: its operations complete
 * within the call.
 */
function innerOf(blocks: number, atOnce: boolean): ManualBlockStore {
  const values = new Array<number>(blocks * 2).fill(STALE);
  return new ManualBlockStore(new Random(1), { values, atOnce: atOnce ? 1 : 0 });
}

const block = (value: number) => unitsAsBytes([value, value]);
const runOf = (start: number, count = 1): BlockRun => ({ start, count });

async function unitsOf(store: BlockStore, start: number, count = 1): Promise<number[]> {
  const target = new Uint8Array(count * BLOCK_SIZE_BYTES);
  await store.read(start * BLOCK_SIZE_BYTES, target);
  return bytesAsUnits(target);
}

describe("when a guest reads from a vbd with missing blocks", () => {
  it("a read of present blocks completes within the call and requests nothing", async () => {
    const { store, pulls } = await worldOf(innerOf(4, true), [3]);
    expect(store.read(0, new Uint8Array(3 * BLOCK_SIZE_BYTES))).toBeUndefined();
    expect(pulls).toEqual([]);
  });

  it("a read requests only the missing blocks, each of them once, and waits for all of them", async () => {
    const { store, pulls } = await worldOf(innerOf(8, true), [1, 2, 5]);
    let done = false;
    const read = unitsOf(store, 0, 8).then((units) => {
      done = true;
      return units;
    });
    const other = unitsOf(store, 2);
    expect(pulls).toEqual([runOf(1, 2), runOf(5)]);
    store.arrive([runOf(1, 2)], [], unitsAsBytes([1, 1, 2, 2]));
    expect(await other).toEqual([2, 2]);
    await settle();
    expect(done).toBe(false);
    store.arrive([], [runOf(5)], new Uint8Array(0));
    expect(await read).toEqual([
      STALE,
      STALE,
      1,
      1,
      2,
      2,
      ...[STALE, STALE, STALE, STALE],
      0,
      0,
      ...new Array(4).fill(STALE),
    ]);
    expect(store.counts).toEqual({ pushed: 0, pulled: 3, superseded: 0, late: 0 });
  });

  it("after a reconnect, only blocks that a read still waits for are requested again", async () => {
    const { store, pulls } = await worldOf(innerOf(8, true), [1, 2, 3, 5]);
    const reads = [unitsOf(store, 1, 3), unitsOf(store, 5)];
    store.arrive([runOf(2)], [], block(2));
    expect(store.requestedAgain()).toEqual([runOf(1), runOf(3), runOf(5)]);
    expect(pulls).toEqual([runOf(1, 3), runOf(5)]);
    store.arrive([runOf(1), runOf(3), runOf(5)], [], unitsAsBytes([1, 1, 3, 3, 5, 5]));
    expect(await Promise.all(reads)).toEqual([
      [1, 1, 2, 2, 3, 3],
      [5, 5],
    ]);
    expect(store.requestedAgain()).toEqual([]);
  });

  it("waiting reads and writes fail with STORAGE_PULL_FAILED when the store is closed", async () => {
    const { store } = await worldOf(innerOf(2, true), [0, 1]);
    const read = unitsOf(store, 0, 2);
    const write = (async () => store.write(0, unitsAsBytes([1])))();
    const failures = [
      expect(read).rejects.toMatchObject({ code: "STORAGE_PULL_FAILED" }),
      expect(write).rejects.toMatchObject({ code: "STORAGE_PULL_FAILED" }),
    ];
    await store.close();
    await Promise.all(failures);
  });

  it("after `refuseWaiting`, a later read of a missing block fails too, so that none delays the close", async () => {
    const { store } = await worldOf(innerOf(2, true), [0, 1]);
    store.refuseWaiting();
    await expect(unitsOf(store, 0, 2)).rejects.toMatchObject({ code: "STORAGE_PULL_FAILED" });
  });
});

describe("when a guest writes to a vbd with missing blocks", () => {
  it("a write to a part of a missing block first requests the block and then changes it", async () => {
    const { store, pulls } = await worldOf(innerOf(3, true), [0, 1, 2]);
    const written = store.write(UNIT_BYTES, unitsAsBytes([9, 9, 9, 9]));
    expect(pulls).toEqual([runOf(0), runOf(2)]);
    store.arrive([runOf(0), runOf(2)], [], unitsAsBytes([1, 1, 3, 3]));
    await written;
    expect(await unitsOf(store, 0, 3)).toEqual([1, 9, 9, 9, 9, 3]);
    expect(store.counts).toEqual({ pushed: 0, pulled: 2, superseded: 1, late: 0 });
  });

  it("a write of whole missing blocks completes within the call and requests nothing", async () => {
    const { store, pulls, completions } = await worldOf(innerOf(3, true), [0, 1, 2]);
    expect(store.write(0, unitsAsBytes([5, 5, 6, 6]))).toBeUndefined();
    expect(store.writeZeroes(2 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, { mayUnmap: true })).toBeUndefined();
    expect(pulls).toEqual([]);
    expect(completions()).toBe(1);
    store.arrive([runOf(0, 3)], [], unitsAsBytes([1, 1, 2, 2, 3, 3]));
    expect(await unitsOf(store, 0, 3)).toEqual([5, 5, 6, 6, 0, 0]);
    expect(store.counts).toEqual({ pushed: 0, pulled: 0, superseded: 3, late: 3 });
    expect(completions()).toBe(1);
  });

  it("a write of a whole last block that is short requests nothing", async () => {
    const inner = new MemoryBlockStore({ sizeBytes: BLOCK_SIZE_BYTES + 100 });
    const { store, pulls } = await worldOf(inner, [0, 1]);
    expect(store.write(BLOCK_SIZE_BYTES, pattern(100, 1))).toBeUndefined();
    expect(pulls).toEqual([]);
    store.arrive([runOf(0, 2)], [], pattern(BLOCK_SIZE_BYTES + 100, 2));
    const bytes = await bytesOf(store);
    expectSameBytes(bytes.subarray(BLOCK_SIZE_BYTES), pattern(100, 1));
    expectSameBytes(
      bytes.subarray(0, BLOCK_SIZE_BYTES),
      pattern(BLOCK_SIZE_BYTES + 100, 2).subarray(0, 4096),
    );
  });
});

describe("when a block arrives late", () => {
  it("a block that arrives during a guest's write does not replace the written data, and waits for that write", async () => {
    const inner = innerOf(1, false);
    const { store } = await worldOf(inner, [0]);
    const written = store.write(0, block(9));
    let arrived = false;
    const arrival = Promise.resolve(store.arrive([runOf(0)], [], block(1))).then(() => {
      arrived = true;
    });
    await settle();
    expect(arrived).toBe(false);
    expect(inner.pending.map(({ kind }) => kind)).toEqual(["write"]);
    inner.completeAny();
    await Promise.all([written, arrival]);
    expect(inner.values).toEqual([9, 9]);
    expect(store.counts).toEqual({ pushed: 0, pulled: 0, superseded: 1, late: 1 });
  });

  it("an arrived block is stored if the guest's write that would have replaced it fails", async () => {
    const inner = innerOf(1, false);
    const { store } = await worldOf(inner, [0]);
    const written = (async () => store.write(0, block(9)))();
    const arrival = store.arrive([runOf(0)], [], block(1));
    inner.failAny();
    await expect(written).rejects.toMatchObject({ code: "STORAGE_IO" });
    await settle();
    inner.completeAny();
    await arrival;
    expect(inner.values).toEqual([1, 1]);
    expect(store.counts).toEqual({ pushed: 1, pulled: 0, superseded: 0, late: 0 });
  });

  it("if a guest overwrites one of several arriving blocks, the others are stored at once", async () => {
    const inner = innerOf(5, false);
    const { store } = await worldOf(inner, [0, 1, 2, 3]);
    const written = store.write(BLOCK_SIZE_BYTES, block(9));
    const arrival = store.arrive([runOf(0, 5)], [], unitsAsBytes([0, 0, 1, 1, 2, 2, 3, 3, 4, 4]));
    expect(inner.pending.map(({ offset }) => offset / BLOCK_SIZE_BYTES)).toEqual([1, 0, 2]);
    while (inner.pending.length > 0) inner.completeAny();
    await Promise.all([written, arrival]);
    expect(inner.values).toEqual([0, 0, 9, 9, 2, 2, 3, 3, STALE, STALE]);
    expect(store.counts).toEqual({ pushed: 3, pulled: 0, superseded: 1, late: 2 });
  });

  it("a block that arrives twice is stored once", async () => {
    const inner = innerOf(1, false);
    const { store } = await worldOf(inner, [0]);
    const arrivals = [
      store.arrive([runOf(0)], [], block(1)),
      store.arrive([], [runOf(0)], new Uint8Array(0)),
    ];
    expect(inner.pending).toHaveLength(1);
    inner.completeAny();
    await Promise.all(arrivals);
    expect(inner.values).toEqual([1, 1]);
    expect(store.counts).toEqual({ pushed: 1, pulled: 0, superseded: 0, late: 1 });
  });

  it("a guest's write waits while an arriving version of the block is being stored", async () => {
    const inner = innerOf(1, false);
    const { store } = await worldOf(inner, [0]);
    const arrival = store.arrive([runOf(0)], [], block(1));
    const written = store.write(0, block(9));
    expect(inner.pending).toHaveLength(1);
    inner.completeAny();
    await arrival;
    await settle();
    inner.completeAny();
    await written;
    expect(inner.values).toEqual([9, 9]);
  });
});

describe("when a disk operation fails", () => {
  it("if a guest's write fails, the block stays missing and is requested for a waiting read", async () => {
    const inner = innerOf(1, false);
    const { store, pulls } = await worldOf(inner, [0]);
    const written = (async () => store.write(0, block(9)))();
    const read = unitsOf(store, 0);
    await settle();
    // The write in progress may make the block complete. So the block is neither requested from the source nor read
    // from the disk yet.
    expect(pulls).toEqual([]);
    expect(inner.pending.map(({ kind }) => kind)).toEqual(["write"]);
    inner.failAny();
    await expect(written).rejects.toMatchObject({ code: "STORAGE_IO" });
    expect(store.missing.has(0)).toBe(true);
    expect(pulls).toEqual([runOf(0)]);
    const arrival = store.arrive([runOf(0)], [], block(1));
    inner.completeAny();
    await arrival;
    await settle();
    inner.completeAny();
    expect(await read).toEqual([1, 1]);
  });

  it("an error while storing an arrived block is reported, and the block can be requested again", async () => {
    const inner = innerOf(2, false);
    const { store, pulls } = await worldOf(inner, [0, 1]);
    const read = unitsOf(store, 0);
    const arrival = store.arrive([runOf(0)], [runOf(1)], block(1));
    inner.failAny();
    inner.completeAny();
    await expect(arrival).rejects.toMatchObject({ code: "STORAGE_IO" });
    const again = store.requestedAgain();
    const lost = store.missing.next(0)!;
    expect(again).toEqual(lost === 0 ? [runOf(0)] : []);
    expect(pulls).toEqual([runOf(0)]);
    const second = store.arrive([runOf(0, 2)], [], unitsAsBytes([1, 1, 2, 2]));
    while (inner.pending.length > 0) inner.completeAny();
    await second;
    await settle();
    while (inner.pending.length > 0) inner.completeAny();
    expect(await read).toEqual([1, 1]);
    expect(store.missing.population).toBe(0);
  });

  it("if storing one arrived block fails, the others stay stored", async () => {
    const inner = innerOf(3, true);
    const { store } = await worldOf(inner, [0, 1, 2]);
    inner.onIssue = (offset) => {
      if (offset === 0) throw new Error("no");
    };
    await expect(
      (async () => store.arrive([runOf(0), runOf(2)], [], unitsAsBytes([1, 1, 3, 3])))(),
    ).rejects.toThrow("no");
    expect([...store.missing]).toEqual([0, 1]);
  });
});

describe("when a guest trims a vbd with missing blocks", () => {
  it("trimmed missing blocks are not requested, and read as zero instead of the disk's old contents", async () => {
    const { store, pulls } = await worldOf(innerOf(3, true), [0, 1]);
    await store.trim(0, 3 * BLOCK_SIZE_BYTES);
    expect(pulls).toEqual([]);
    // The blocks read as zero, although the trim of the disk below changes no data.
    expect((await unitsOf(store, 0, 2)).every((value) => value === 0)).toBe(true);
    expect(store.missing.population).toBe(0);
  });

  it("trimming a part of a missing block changes nothing, and the block still comes from the source", async () => {
    const { store, pulls } = await worldOf(innerOf(3, true), [0, 2]);
    await store.trim(UNIT_BYTES, 4 * UNIT_BYTES);
    expect([...store.missing]).toEqual([0, 2]);
    await store.trim(0, UNIT_BYTES);
    expect(pulls).toEqual([]);
    store.arrive([runOf(0), runOf(2)], [], unitsAsBytes([1, 1, 3, 3]));
    expect(await unitsOf(store, 0, 3)).toEqual([1, 1, 0, 0, 3, 3]);
  });
});

describe("missing-block store: other operations", () => {
  it("missing blocks are reported as data, even if the disk has a hole there", async () => {
    const inner = new MemoryBlockStore({ sizeBytes: 5 * BLOCK_SIZE_BYTES + 10 });
    inner.write(3 * BLOCK_SIZE_BYTES, pattern(BLOCK_SIZE_BYTES, 1));
    const { store } = await worldOf(inner, [1, 2, 5]);
    const data = { hole: false, zero: false };
    const hole = { hole: true, zero: true };
    expect(await store.extents(0, inner.sizeBytes)).toEqual([
      { offset: 0, length: BLOCK_SIZE_BYTES, ...hole },
      { offset: BLOCK_SIZE_BYTES, length: 3 * BLOCK_SIZE_BYTES, ...data },
      { offset: 4 * BLOCK_SIZE_BYTES, length: BLOCK_SIZE_BYTES, ...hole },
      { offset: 5 * BLOCK_SIZE_BYTES, length: 10, ...data },
    ]);
    expect(await store.extents(BLOCK_SIZE_BYTES + 5, 10)).toEqual([
      { offset: BLOCK_SIZE_BYTES + 5, length: 10, ...data },
    ]);
  });

  it("arrived blocks with a wrong range or length are refused, and none of them is stored", async () => {
    const { store } = await worldOf(innerOf(3, true), [0, 1, 2]);
    const bad = { code: "STORAGE_BAD_ARRIVAL" };
    const arrive = async (runs: BlockRun[], zeroes: BlockRun[], bytes: number) =>
      store.arrive(runs, zeroes, new Uint8Array(bytes));
    await expect(arrive([runOf(0)], [runOf(3)], 4096)).rejects.toMatchObject(bad);
    await expect(arrive([runOf(-1)], [], 4096)).rejects.toMatchObject(bad);
    await expect(arrive([runOf(0, 0)], [], 0)).rejects.toMatchObject(bad);
    await expect(arrive([runOf(2, 2)], [], 8192)).rejects.toMatchObject(bad);
    await expect(arrive([runOf(0.5)], [], 4096)).rejects.toMatchObject(bad);
    await expect(arrive([runOf(0)], [], 4095)).rejects.toMatchObject(bad);
    expect(store.missing.population).toBe(3);
  });

  it("several flushes of a guest share one disk flush, but a flush that began later needs another one", async () => {
    const inner = innerOf(2, false);
    const { store } = await worldOf(inner, [0, 1]);
    const first = store.write(0, block(1));
    inner.completeAny();
    await first;
    const flushed: number[] = [];
    const flushes = [1, 2].map((id) => Promise.resolve(store.flush()).then(() => flushed.push(id)));
    await settle();
    expect(inner.pending.map(({ kind }) => kind)).toEqual(["flush"]);
    const late = Promise.resolve(store.flush()).then(() => flushed.push(3));
    inner.completeAny();
    await Promise.all(flushes);
    await settle();
    expect(flushed).toEqual([1, 2]);
    expect(inner.pending.map(({ kind }) => kind)).toEqual(["flush"]);
    inner.completeAny();
    await late;
  });

  it("a block that arrives during a failed flush is missing again after a kill -9", async () => {
    const inner = innerOf(2, false);
    const file = new CrashingByteFile(new Random(1));
    const presence = await PresenceLog.create(file, { ...IDENTITY, missing: BlockBitmap.full(2) });
    const store = new MissingBlockStore({ store: inner, presence, pull: () => {} });
    const flushed = store.flush();
    await settle();
    presence.markPresent(runOf(0));
    inner.failAny();
    await expect(flushed).rejects.toThrow();
    const found = PresenceLog.peek(file.afterKill(), { ...IDENTITY, blockCount: 2 });
    expect(found).toEqual({ missingBlocks: 2, hasFlushFailed: true });
  });

  it("closing a store with missing blocks waits for a running write, so that its block is recorded as present", async () => {
    const inner = innerOf(1, false);
    const { store } = await worldOf(inner, [0]);
    const written = store.write(0, block(1));
    const closed = store.close();
    await settle();
    expect(inner.closed).toBe(false);
    inner.completeAny();
    await Promise.all([written, closed]);
    expect(store.missing.population).toBe(0);
  });

  it("arriving data is split correctly even if the short last block comes first", async () => {
    const inner = new MemoryBlockStore({ sizeBytes: 2 * BLOCK_SIZE_BYTES + 10 });
    const { store } = await worldOf(inner, [0, 2]);
    const { length } = byteRangeOf(runOf(2), inner.sizeBytes);
    const data = Buffer.concat([pattern(length, 1), pattern(BLOCK_SIZE_BYTES, 2)]);
    await store.arrive([runOf(2), runOf(0)], [], data);
    const bytes = await bytesOf(store);
    expectSameBytes(bytes.subarray(2 * BLOCK_SIZE_BYTES), pattern(10, 1));
    expectSameBytes(bytes.subarray(0, BLOCK_SIZE_BYTES), pattern(BLOCK_SIZE_BYTES, 2));
  });
});
