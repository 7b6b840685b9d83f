import { mkdtempSync, rmSync, truncateSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { TrackedBlockStore } from "../../../storage/logs/tracked-block-store.ts";
import { blockStoreContract, pattern } from "../../contract/block-store.contract.ts";
import { ManualBlockStore, UNIT_BYTES, unitsAsBytes } from "../blocks/manual-block-store.ts";
import { MemoryBlockStore } from "../blocks/memory-block-store.ts";
import { CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, Random, settle } from "../random.ts";

async function newLog(blockCount: number): Promise<{ log: DirtyLog; file: CrashingByteFile }> {
  const file = new CrashingByteFile(new Random(1));
  const options = { blockCount, generation: 1, bootId: "boot", regionBlocks: 4, activeRegionsMax: 3 };
  return { log: await DirtyLog.create(file, options), file };
}

async function tracked(store: BlockStore): Promise<{ store: TrackedBlockStore; file: CrashingByteFile }> {
  const { log, file } = await newLog(blockCountOf(store.sizeBytes));
  return { store: new TrackedBlockStore({ store, log }), file };
}

blockStoreContract("tracked store", async (options) => {
  const { store } = await tracked(new MemoryBlockStore(options));
  store.startRound();
  return store;
});

/** Makes a store in which no operation completes until the test says so. */
const manual = (units = 40) =>
  new ManualBlockStore(new Random(1), { values: new Array<number>(units).fill(7), atOnce: 0 });

const one = () => unitsAsBytes([1, 1]);

describe("when a guest writes to a tracked vbd", () => {
  const opened: TrackedBlockStore[] = [];
  afterEach(() => Promise.all(opened.splice(0).map((store) => store.close())));

  it.each(["before", "after"])("a write that begins just %s a mend of its block stays", async (when) => {
    const { store, file } = await tracked(new MemoryBlockStore({ sizeBytes: 4 * BLOCK_SIZE_BYTES }));
    opened.push(store);
    file.syncsAtOnce = false;
    const write = () => store.write(0, Buffer.alloc(512, 1));
    const mend = () => store.writeIfUnwritten(0, Buffer.alloc(BLOCK_SIZE_BYTES, 2));
    const both = Promise.all(when === "before" ? [write(), mend()] : [mend(), write()]);
    await settle();
    file.syncsAtOnce = true;
    file.completeSync();
    await both;
    const bytes = Buffer.alloc(2);
    await store.read(511, bytes);
    expect([...bytes]).toEqual([1, when === "before" ? 0 : 2]);
  });

  it("a write reaches the disk only after its block is durably in the dirty log", async () => {
    const inner = manual();
    const { store, file } = await tracked(inner);
    opened.push(store);
    file.syncsAtOnce = false;
    const written = store.write(0, one());
    await settle();
    expect(inner.pending).toEqual([]);
    file.completeSync();
    await settle();
    expect(inner.pending).toHaveLength(1);
    expect(store.written.has(0)).toBe(true);
    inner.completeAny();
    await written;
    file.syncsAtOnce = true;
  });

  it("a write fails and does not reach the disk if its block cannot be recorded in the dirty log", async () => {
    const inner = manual();
    const { store, file } = await tracked(inner);
    file.syncsAtOnce = false;
    const written = store.write(0, one());
    await settle();
    file.failSync();
    await expect(written).rejects.toMatchObject({ code: "STORAGE_IO" });
    expect(inner.values).toEqual(new Array(40).fill(7));
    expect(inner.pending).toEqual([]);
    await store.close();
  });

  it("a write to a block that is already recorded completes within the call", async () => {
    const { store } = await tracked(new MemoryBlockStore({ sizeBytes: 1 << 20 }));
    opened.push(store);
    await store.write(0, pattern(4096, 1));
    expect(store.write(0, pattern(4096, 2))).toBeUndefined();
    expect(store.write(100, pattern(10, 2))).toBeUndefined();
  });

  it("after a vbd has grown, its new part can be written and counts as written, also the rest of a short block", async () => {
    const path = join(mkdtempSync(join(tmpdir(), "sojourn-tracked-")), "vbd");
    const { store } = await tracked(FileBlockStore.create(path, { sizeBytes: 2 * BLOCK_SIZE_BYTES + 5 }));
    opened.push(store);
    store.startRound();
    for (const [sizeBytes, written] of [
      [2 * BLOCK_SIZE_BYTES + 6, [2]],
      [4 * BLOCK_SIZE_BYTES, [2, 3]],
    ] as const) {
      truncateSync(path, sizeBytes);
      expect(() => store.write(sizeBytes - 1, pattern(1, 1))).toThrow("STORAGE_OUT_OF_RANGE");
      await store.grow(sizeBytes);
      expect([store.sizeBytes, ...store.written]).toEqual([sizeBytes, ...written]);
      expect([...store.takeRound()]).toEqual(written);
      await store.write(sizeBytes - 1, pattern(1, 1));
      store.takeRound();
    }
    rmSync(dirname(path), { recursive: true });
  });

  it("writes, zeroes and trims mark every block that they touch, and reads mark none", async () => {
    const { store } = await tracked(new MemoryBlockStore({ sizeBytes: 20 * BLOCK_SIZE_BYTES + 5 }));
    opened.push(store);
    store.startRound();
    await store.write(BLOCK_SIZE_BYTES - 1, pattern(2, 1));
    await store.writeZeroes(5 * BLOCK_SIZE_BYTES, 1, { mayUnmap: true });
    await store.trim(7 * BLOCK_SIZE_BYTES + 9, BLOCK_SIZE_BYTES);
    await store.write(20 * BLOCK_SIZE_BYTES + 4, pattern(1, 1));
    await store.read(10 * BLOCK_SIZE_BYTES, new Uint8Array(BLOCK_SIZE_BYTES));
    expect([...store.takeRound()]).toEqual([0, 1, 5, 7, 8, 20]);
    expect([...store.written]).toEqual([0, 1, 5, 7, 8, 20]);
  });

  it("a write belongs to the round in which it ends, even if it fails", async () => {
    const inner = manual();
    const { store } = await tracked(inner);
    opened.push(store);
    store.startRound();
    const written = store.write(0, one());
    await settle();
    expect(store.takeRound().population).toBe(0);
    inner.failAny();
    await expect(written).rejects.toMatchObject({ code: "STORAGE_IO" });
    expect([...store.takeRound()]).toEqual([0]);
    expect(store.takeRound().population).toBe(0);
  });

  it("a write that fails within the call is marked, too", async () => {
    const inner = manual();
    const { store } = await tracked(inner);
    opened.push(store);
    const first = store.write(0, one());
    await settle();
    inner.completeAny();
    await first;
    store.startRound();
    inner.onIssue = () => {
      throw new Error("broken in the call");
    };
    expect(() => store.write(0, one())).toThrow("broken in the call");
    expect([...store.takeRound()]).toEqual([0]);
  });

  it("a write is in the round before it is answered", async () => {
    const inner = manual();
    const { store } = await tracked(inner);
    opened.push(store);
    store.startRound();
    let round: BlockBitmap | undefined;
    const written = Promise.resolve(store.write(0, one())).then(() => {
      round = store.takeRound();
    });
    await settle();
    inner.completeAny();
    await written;
    expect(round?.has(0)).toBe(true);
  });

  it("a write beyond the end of the vbd is refused and marks nothing", async () => {
    const { store } = await tracked(new MemoryBlockStore({ sizeBytes: 8192 }));
    opened.push(store);
    expect(() => store.write(8000, new Uint8Array(500))).toThrow("STORAGE_OUT_OF_RANGE");
    expect(store.written.population).toBe(0);
  });
});

describe("when a tracked vbd is fenced", () => {
  it("a fenced vbd refuses writes, zeroes and trims, and still allows reads and flushes", async () => {
    const { store } = await tracked(new MemoryBlockStore({ sizeBytes: 8192 }));
    await store.fence();
    expect(() => store.write(0, new Uint8Array(1))).toThrow("STORAGE_FENCED");
    expect(() => store.trim(0, 1)).toThrow("STORAGE_FENCED");
    expect(() => store.writeZeroes(0, 1, { mayUnmap: true })).toThrow("STORAGE_FENCED");
    await store.read(0, new Uint8Array(8192));
    await store.flush();
    expect(store.written.population).toBe(0);
    store.unfence();
    await store.write(0, new Uint8Array(1));
    await store.close();
  });

  it("writes that were held are carried out after an unfence, and refused after a fence", async () => {
    const { store } = await tracked(new MemoryBlockStore({ sizeBytes: 8192 }));
    store.hold();
    const first = store.write(0, new Uint8Array(1).fill(1));
    expect(store.written.population).toBe(0);
    store.unfence();
    await first;
    expect([...store.written]).toEqual([0]);
    store.hold();
    const second = expect(store.write(4096, new Uint8Array(1).fill(2))).rejects.toThrow("STORAGE_FENCED");
    await store.fence();
    await second;
    expect([...store.written]).toEqual([0]);
    await store.close();
  });

  it("a fence completes only when every accepted write has ended and is marked", async () => {
    const inner = manual();
    const { store, file } = await tracked(inner);
    store.startRound();
    file.syncsAtOnce = false;
    const written = [store.write(0, one()), store.write(8 * BLOCK_SIZE_BYTES, one())];
    let fenced = false;
    const fence = store.fence().then(() => {
      fenced = true;
    });
    await settle();
    file.syncsAtOnce = true;
    file.completeSync();
    await settle();
    inner.completeAny();
    await settle();
    expect(fenced).toBe(false);
    inner.completeAny();
    await Promise.all([fence, ...written]);
    expect([...store.takeRound()]).toEqual([0, 8]);
    await store.close();
  });
});

describe("when a tracked vbd is flushed", () => {
  it("a flush is answered only when both the data and the dirty log are durable", async () => {
    const inner = manual();
    const { store, file } = await tracked(inner);
    const written = store.write(0, one());
    await settle();
    inner.completeAny();
    await written;
    // Write another block of the same region (a group of blocks). The region is already recorded as active, so the
    // mark of the new block is not on disk yet. The next flush has to write it.
    const second = store.write(BLOCK_SIZE_BYTES, one());
    inner.completeAny();
    await second;
    file.syncsAtOnce = false;
    let flushed = false;
    const flush = Promise.resolve(store.flush()).then(() => {
      flushed = true;
    });
    await settle();
    inner.completeAny();
    await settle();
    expect(flushed).toBe(false);
    file.completeSync();
    await flush;
    file.syncsAtOnce = true;
    await store.close();
  });

  it("a flush fails if the flush of the data fails", async () => {
    const inner = manual();
    const { store } = await tracked(inner);
    const flush = store.flush();
    inner.failAny();
    await expect(flush).rejects.toMatchObject({ code: "STORAGE_IO" });
    await store.close();
  });

  it("flushWritten flushes the disk only if there were writes since the last successful flush", async () => {
    const inner = manual();
    const { store } = await tracked(inner);
    /**
     * Requests a flush, makes the store below complete it or fail, and returns whether the store below was flushed at
     * all.
     */
    const flushed = async (end: "completeAny" | "failAny"): Promise<boolean> => {
      const flush = Promise.resolve(store.flushWritten());
      const kinds = inner.pending.map(({ kind }) => kind);
      inner[end]();
      await flush.catch(() => undefined);
      return kinds.includes("flush");
    };
    // The store below may have unflushed data from before it was opened. So the first flush must reach the store
    // below.
    expect(await flushed("failAny")).toBe(true);
    expect(await flushed("completeAny")).toBe(true);
    expect(await flushed("completeAny")).toBe(false);

    const write = async (): Promise<void> => {
      const written = store.write(0, one());
      await settle();
      inner.pending
        .splice(
          inner.pending.findIndex(({ kind }) => kind === "write"),
          1,
        )[0]!
        .complete();
      await written;
    };
    await write();
    const early = Promise.resolve(store.flushWritten());
    await write();
    inner.completeAny();
    await early;
    // The second write came while the flush was running, so another flush is needed.
    expect(await flushed("completeAny")).toBe(true);
    expect(await flushed("completeAny")).toBe(false);
    await store.close();
  });
});

describe("when a migration copies a tracked vbd during writes", () => {
  it("no write is missing in the copy, in whatever order reads and writes end", async () => {
    await forSeeds(300, async (random) => {
      const world = await CopyWorld.create(random);
      await world.run();
    });
  });
});

/** A guest that writes, a migration that copies the vbd in rounds, and a store that is slow for both. */
class CopyWorld {
  readonly #random: Random;
  readonly #inner: ManualBlockStore;
  readonly #store: TrackedBlockStore;
  readonly #file: CrashingByteFile;
  readonly #copy: number[];
  readonly #toSend: BlockBitmap;
  readonly #issued = new Set<number>();
  #copying = 0;
  #lastValue = 100;
  readonly #operations: Promise<void>[] = [];

  static async create(random: Random): Promise<CopyWorld> {
    const values = Array.from({ length: 4 + random.below(30) }, (_, unit) => unit);
    const inner = new ManualBlockStore(random, { values, atOnce: random.pick([0, 0.3, 0.9]) });
    const { store, file } = await tracked(inner);
    return new CopyWorld(random, inner, store, file);
  }

  private constructor(
    random: Random,
    inner: ManualBlockStore,
    store: TrackedBlockStore,
    file: CrashingByteFile,
  ) {
    this.#random = random;
    this.#inner = inner;
    this.#store = store;
    this.#file = file;
    this.#copy = inner.values.map(() => -1);
    this.#toSend = BlockBitmap.full(blockCountOf(inner.sizeBytes));
    file.syncsAtOnce = random.chance(0.3);
    inner.onIssue = (offset, length) => {
      for (let unit = offset / UNIT_BYTES; unit < (offset + length) / UNIT_BYTES; unit++) {
        const block = Math.floor(unit / 2);
        this.#issued.add(block);
        expect(store.written.has(block), "intent before the write").toBe(true);
      }
    };
  }

  async run(): Promise<void> {
    // Let the guest write before the first round begins. Writes that end within the round belong to it.
    for (let step = 0; step < 5; step++) this.#guestWrites();
    this.#store.startRound();
    for (let step = 0; step < 60; step++) {
      this.#step(this.#random.below(12));
      if (this.#random.chance(0.5)) await settle();
    }
    let fenced = false;
    const fence = this.#store.fence().then(() => {
      fenced = true;
    });
    while (!fenced) await this.#finishSome();
    await fence;
    this.#toSend.union(this.#store.takeRound());
    while (this.#toSend.population > 0 || this.#copying > 0) {
      if (this.#toSend.population > 0) this.#copyOne();
      await this.#finishSome();
    }
    expect(this.#copy).toEqual(this.#inner.values);
    expect(new Set(this.#store.written)).toEqual(this.#issued);
    this.#file.syncsAtOnce = true;
    this.#file.completeSync();
    await Promise.all(this.#operations);
    await this.#store.close();
  }

  #step(action: number): void {
    if (action < 3) this.#guestWrites();
    else if (action < 6) this.#copyOne();
    else if (action < 7) this.#toSend.union(this.#store.takeRound());
    else if (action < 9) this.#inner.completeAny();
    else if (action < 10) this.#failWrite();
    else this.#file.completeSync();
  }

  #guestWrites(): void {
    const units = this.#inner.values.length;
    const first = this.#random.below(units);
    const count = 1 + this.#random.below(Math.min(5, units - first));
    const value = ++this.#lastValue;
    const offset = first * UNIT_BYTES;
    const length = count * UNIT_BYTES;
    const kind = this.#random.below(4);
    this.#operations.push(
      (async () => {
        if (kind === 0) return this.#store.writeZeroes(offset, length, { mayUnmap: true });
        if (kind === 1) return this.#store.trim(offset, length);
        return this.#store.write(offset, unitsAsBytes(new Array<number>(count).fill(value)));
      })().catch(() => {}),
    );
  }

  #copyOne(): void {
    const block = this.#toSend.next(this.#random.below(this.#toSend.blockCount)) ?? this.#toSend.next(0);
    if (block === undefined) return;
    this.#toSend.delete(block);
    this.#copying++;
    const { offset, length } = byteRangeOf({ start: block, count: 1 }, this.#store.sizeBytes);
    const target = new Uint8Array(length);
    const read = (async () => {
      try {
        await this.#store.read(offset, target);
        for (let at = 0; at < length; at += UNIT_BYTES) {
          this.#copy[(offset + at) / UNIT_BYTES] = Buffer.from(target).readUInt32LE(at);
        }
      } catch {
        // Reading this block has failed, so it must still be sent, as in a real migration.
        this.#toSend.add(block);
      } finally {
        this.#copying--;
      }
    })();
    this.#operations.push(read);
  }

  #failWrite(): void {
    this.#inner.failAny();
  }

  async #finishSome(): Promise<void> {
    this.#inner.completeAny();
    this.#file.completeSync();
    await settle();
  }
}
