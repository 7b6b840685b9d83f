import { describe, expect, it, vi } from "vitest";
import { differingDigests, readBlocks } from "../../../../node/data/transfer/block-reader.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { MemoryBlockStore } from "../../../storage/blocks/memory-block-store.ts";

describe("when blocks are read for a migration", () => {
  it("blocks of zeroes are listed apart, and the others keep their order", async () => {
    const store = new MemoryBlockStore({ sizeBytes: 6 * BLOCK_SIZE_BYTES });
    for (const block of [1, 2, 5]) {
      await store.write(block * BLOCK_SIZE_BYTES, new Uint8Array(BLOCK_SIZE_BYTES).fill(block));
    }
    const message = await readBlocks(store, {
      ticket: 7,
      purpose: "push",
      vbd: 0,
      runs: [
        { start: 0, count: 3 },
        { start: 4, count: 2 },
      ],
    });
    expect(message.runs).toEqual([
      { start: 1, count: 2 },
      { start: 5, count: 1 },
    ]);
    expect(message.zeroes).toEqual([
      { start: 0, count: 1 },
      { start: 4, count: 1 },
    ]);
    expect([0, 1, 2].map((index) => message.data[index * BLOCK_SIZE_BYTES])).toEqual([1, 2, 5]);
    expect(message.data).toHaveLength(3 * BLOCK_SIZE_BYTES);
  });

  it("a block that only begins with zeroes is sent, and so is one whose last byte is the only one that is set", async () => {
    const store = new MemoryBlockStore({ sizeBytes: 4 * BLOCK_SIZE_BYTES });
    await store.write(BLOCK_SIZE_BYTES + 1, new Uint8Array(8).fill(1));
    await store.write(4 * BLOCK_SIZE_BYTES - 1, new Uint8Array(1).fill(2));
    const request = { ticket: 1, purpose: "precopy", vbd: 0, runs: [{ start: 0, count: 4 }] } as const;
    const message = await readBlocks(store, request);
    expect([message.runs, message.zeroes]).toEqual([
      [
        { start: 1, count: 1 },
        { start: 3, count: 1 },
      ],
      [
        { start: 0, count: 1 },
        { start: 2, count: 1 },
      ],
    ]);
    expect([message.data[1], message.data[2 * BLOCK_SIZE_BYTES - 1]]).toEqual([1, 2]);
  });

  it("runs that have to come from a disk are read at the same time, and each gets to its place", async () => {
    const store = new MemoryBlockStore({ sizeBytes: 8 * BLOCK_SIZE_BYTES });
    for (const block of [0, 3, 6]) {
      await store.write(block * BLOCK_SIZE_BYTES, new Uint8Array(BLOCK_SIZE_BYTES).fill(1 + block));
    }
    // The first read ends only after the last one.
    const last = Promise.withResolvers<void>();
    vi.spyOn(store, "read").mockImplementation(async (offset, target) => {
      if (offset === 0) await last.promise;
      if (offset === 6 * BLOCK_SIZE_BYTES) last.resolve();
      target.fill(1 + offset / BLOCK_SIZE_BYTES);
    });
    const runs = [0, 3, 6].map((start) => ({ start, count: 1 }));
    const message = await readBlocks(store, { ticket: 1, purpose: "precopy", vbd: 0, runs });
    expect([0, 1, 2].map((index) => message.data[index * BLOCK_SIZE_BYTES])).toEqual([1, 4, 7]);
  });

  it("only blocks that no guest waits for are read as bulk data", async () => {
    const store = new MemoryBlockStore({ sizeBytes: 2 * BLOCK_SIZE_BYTES });
    const read = vi.spyOn(store, "read");
    const request = { ticket: 1, vbd: 0, runs: [{ start: 0, count: 1 }] };
    for (const purpose of ["precopy", "push", "pull"] as const)
      await readBlocks(store, { ...request, purpose });
    expect(read.mock.calls.map((call) => (call as unknown[])[2])).toEqual(["bulk", "bulk", undefined]);
  });

  it("a short last block is read correctly, also if it has only zeroes", async () => {
    const store = new MemoryBlockStore({ sizeBytes: BLOCK_SIZE_BYTES + 100 });
    const request = { ticket: 1, purpose: "precopy", vbd: 0, runs: [{ start: 0, count: 2 }] } as const;
    expect((await readBlocks(store, request)).zeroes).toEqual([{ start: 0, count: 2 }]);
    await store.write(BLOCK_SIZE_BYTES, new Uint8Array(100).fill(9));
    const message = await readBlocks(store, request);
    expect(message.runs).toEqual([{ start: 1, count: 1 }]);
    expect(message.data).toHaveLength(100);
  });
});

describe("when the checksums of two copies are compared", () => {
  it("every block whose checksum differs or is missing in the other list is named", () => {
    const ours = new Uint8Array(3 * 16).fill(1);
    const theirs = ours.slice();
    theirs[16] = 2;
    expect(differingDigests(ours, theirs, 100)).toEqual([101]);
    expect(differingDigests(ours, theirs.subarray(0, 16), 100)).toEqual([101, 102]);
  });
});
