import { createHash } from "node:crypto";
import { describe, expect, it } from "vitest";
import { DIGEST_SIZE_BYTES, VBD_SIZE_BYTES_MAX } from "../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { Extent } from "../../../storage/blocks/block-store.ts";
import { allocatedNonZeroBlocks, isZero } from "../../../storage/blocks/digests.ts";
import { digestCountOf, digestsOf } from "../../../storage/blocks/range-digests.ts";
import { pattern } from "../../contract/block-store.contract.ts";
import { MemoryBlockStore } from "./memory-block-store.ts";

const REGION_BYTES = 4 << 20;

/** A store that counts the bytes read from it. */
class CountingStore extends MemoryBlockStore {
  bytesRead = 0;
  override read(offset: number, target: Uint8Array): void | Promise<void> {
    this.bytesRead += target.length;
    return super.read(offset, target);
  }
}

/** A store that cannot tell holes from data. */
class OpaqueStore extends CountingStore {
  override extents(): readonly Extent[] {
    return undefined as unknown as readonly Extent[];
  }
}

/** A store to which nothing was ever written. */
class EmptyStore extends CountingStore {
  questions = 0;
  override extents(offset: number, length: number): readonly Extent[] {
    this.questions += 1;
    return [{ offset, length, hole: true, zero: true }];
  }
}

describe("the largest vbd, all hole", () => {
  it("searching and digesting the largest vbd without data takes few queries for extents and reads nothing", async () => {
    const store = new EmptyStore({ sizeBytes: VBD_SIZE_BYTES_MAX });
    expect((await allocatedNonZeroBlocks(store))!.population).toBe(0);
    const searched = store.questions;
    await digestsOf(store, { level: "region", start: 0, count: 4096 });
    expect(searched).toBeLessThan(16 * 1024);
    expect(store.questions - searched).toBeLessThan(16);
    expect(store.bytesRead).toBe(0);
  });
});

function sha(bytes: Uint8Array): string {
  return createHash("sha256")
    .update(bytes)
    .digest("hex")
    .slice(0, 2 * DIGEST_SIZE_BYTES);
}

function split(digests: Uint8Array): string[] {
  const hex = Buffer.from(digests).toString("hex");
  return hex.match(/.{32}/g) ?? [];
}

/**
 * Fills a store with data near its beginning and in its last byte. The store is a bit larger than two regions (groups
 * of blocks that have one digest in common).
 */
function sample(store: MemoryBlockStore): Uint8Array {
  const bytes = new Uint8Array(store.sizeBytes);
  const write = (offset: number, data: Uint8Array): void => {
    store.write(offset, data);
    bytes.set(data, offset);
  };
  write(10, pattern(5000, 1));
  write(100 * BLOCK_SIZE_BYTES, new Uint8Array(BLOCK_SIZE_BYTES));
  write(store.sizeBytes - 1, Uint8Array.of(5));
  return bytes;
}

const SIZE_BYTES = 2 * REGION_BYTES + 5 * BLOCK_SIZE_BYTES + 100;

describe("a receiver whose zeroes may not last", () => {
  class UnzeroedStore extends OpaqueStore {
    keepsZeroes = async () => false;
  }

  it.each([
    ["block", 1030, [1025]],
    ["region", 3, [1]],
    ["sparse-region", 3, [1]],
  ] as const)("differs in each %s that has a zero block, and in no other", async (level, count, units) => {
    const store = new UnzeroedStore({ sizeBytes: SIZE_BYTES });
    store.write(0, new Uint8Array(SIZE_BYTES).fill(1));
    store.write(1025 * BLOCK_SIZE_BYTES, new Uint8Array(BLOCK_SIZE_BYTES));
    const sent = split(await digestsOf(store, { level, start: 0, count }));
    const received = split(await digestsOf(store, { level, start: 0, count }, { isReceiver: true }));
    expect([...sent.keys()].filter((unit) => sent[unit] !== received[unit])).toEqual(units);
  });
});

describe.each([
  ["with extents", CountingStore],
  ["without extents", OpaqueStore],
])("digests %s", (_name, Store) => {
  it("digests of regions are their SHA-256, cut to 16 octets", async () => {
    const store = new Store({ sizeBytes: SIZE_BYTES });
    const bytes = sample(store);
    expect(digestCountOf(SIZE_BYTES, "region")).toBe(3);
    const regions = [0, 1, 2].map((region) =>
      bytes.subarray(region * REGION_BYTES, (region + 1) * REGION_BYTES),
    );
    expect(split(await digestsOf(store, { level: "region", start: 0, count: 3 }))).toEqual(regions.map(sha));
    expect(split(await digestsOf(store, { level: "region", start: 2, count: 1 }))).toEqual([
      sha(regions[2]!),
    ]);
  });

  it("digests of blocks are their SHA-256 for any range of blocks", async () => {
    const store = new Store({ sizeBytes: SIZE_BYTES });
    const bytes = sample(store);
    const blockCount = digestCountOf(SIZE_BYTES, "block");
    expect(blockCount).toBe(2 * 1024 + 6);
    const expected = (start: number, count: number) =>
      Array.from({ length: count }, (_, index) => {
        const at = (start + index) * BLOCK_SIZE_BYTES;
        return sha(bytes.subarray(at, at + BLOCK_SIZE_BYTES));
      });
    for (const [start, count] of [
      [0, blockCount],
      [1, 300],
      [blockCount - 1, 1],
      [5, 0],
    ] as const) {
      expect(split(await digestsOf(store, { level: "block", start, count }))).toEqual(expected(start, count));
    }
  });
});

describe("digests", () => {
  it("sparse digests depend on the contents alone, and on where in the region these are", async () => {
    const sparse = async (store: MemoryBlockStore): Promise<string[]> =>
      split(await digestsOf(store, { level: "sparse-region", start: 0, count: 3 }));
    const [holey, thick] = [
      new CountingStore({ sizeBytes: SIZE_BYTES }),
      new OpaqueStore({ sizeBytes: SIZE_BYTES }),
    ];
    const bytes = sample(holey);
    thick.write(0, bytes);
    const bits = Buffer.alloc(128);
    const expected = sha(
      Buffer.concat([bytes.subarray(0, 2 * BLOCK_SIZE_BYTES), Buffer.from(bits).fill(3, 0, 1)]),
    );
    expect((await sparse(holey)).slice(0, 2)).toEqual([expected, sha(bits)]);
    expect(await sparse(thick)).toEqual(await sparse(holey));
    thick.write(REGION_BYTES + BLOCK_SIZE_BYTES, bytes.subarray(0, 2 * BLOCK_SIZE_BYTES));
    expect((await sparse(thick))[1]).not.toBe(expected);
  });

  it("an aborted digest reads no further", async () => {
    const store = new CountingStore({ sizeBytes: 2 * REGION_BYTES });
    store.write(0, new Uint8Array(store.sizeBytes).fill(1));
    const ended = new AbortController();
    const options = { signal: ended.signal, onRead: () => ended.abort(new Error("ended")) };
    await expect(digestsOf(store, { level: "region", start: 0, count: 2 }, options)).rejects.toThrow("ended");
    expect(store.bytesRead).toBe(1 << 20);
  });

  it("digesting a vbd reads no block that is known to be zero", async () => {
    const store = new CountingStore({ sizeBytes: 100 * REGION_BYTES });
    store.write(50 * REGION_BYTES, pattern(1, 1));
    await digestsOf(store, { level: "region", start: 0, count: 100 });
    expect(store.bytesRead).toBe(BLOCK_SIZE_BYTES);
  });

  it("digesting a vbd regularly gives other work its turn", async () => {
    const store = new MemoryBlockStore({ sizeBytes: 10 * REGION_BYTES });
    for (let region = 0; region < 10; region++) store.write(region * REGION_BYTES, pattern(1, 1));
    let turns = 0;
    let running = true;
    const other = (async () => {
      while (running) {
        await new Promise((resolve) => setImmediate(resolve));
        turns++;
      }
    })();
    await digestsOf(store, { level: "region", start: 0, count: 10 });
    running = false;
    await other;
    expect(turns).toBeGreaterThanOrEqual(10);
  });
});

describe("allocated non-zero blocks", () => {
  it("allocatedNonZeroBlocks returns exactly the blocks that have a byte other than zero", async () => {
    const store = new CountingStore({ sizeBytes: 200 * REGION_BYTES + 100 });
    sample(store);
    store.write(70 * REGION_BYTES - 1, pattern(2, 1));
    const blocks = await allocatedNonZeroBlocks(store);
    expect([...(blocks ?? [])]).toEqual([0, 1, 70 * 1024 - 1, 70 * 1024, 200 * 1024]);
    expect(store.bytesRead).toBeLessThan(10 * BLOCK_SIZE_BYTES);
  });

  it("allocatedNonZeroBlocks returns undefined if the store cannot tell holes from data", async () => {
    expect(await allocatedNonZeroBlocks(new OpaqueStore({ sizeBytes: 8192 }))).toBeUndefined();
  });
});

describe("isZero", () => {
  it("isZero finds a single non-zero byte anywhere in arrays of any length", () => {
    for (const length of [0, 1, 4096, (1 << 20) + 1, 3 << 20]) {
      const bytes = new Uint8Array(length);
      expect(isZero(bytes)).toBe(true);
      for (const at of [0, length >> 1, length - 1]) {
        if (at < 0 || at >= length) continue;
        bytes[at] = 1;
        expect(isZero(bytes)).toBe(false);
        bytes[at] = 0;
      }
    }
  });
});
