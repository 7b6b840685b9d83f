import { expect, it } from "vitest";
import { blockStoreContract, pattern } from "../../contract/block-store.contract.ts";
import { MemoryBlockStore } from "./memory-block-store.ts";

blockStoreContract("memory store", async (options) => new MemoryBlockStore(options));

it("a memory store completes its operations within the call", () => {
  const store = new MemoryBlockStore({ sizeBytes: 8192 });
  expect(store.write(0, pattern(8192, 1))).toBeUndefined();
  expect(store.flush()).toBeUndefined();
});

it("a memory store of 1 TiB takes memory only for what was written", () => {
  const store = new MemoryBlockStore({ sizeBytes: 2 ** 40 });
  store.write(2 ** 39, pattern(1, 1));
  expect(store.extents(0, 2 ** 20)).toEqual([{ offset: 0, length: 2 ** 20, hole: true, zero: true }]);
});
