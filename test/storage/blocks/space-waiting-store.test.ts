import { afterEach, beforeEach, describe, expect, test, vi } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { SpaceWaitingStore } from "../../../storage/blocks/space-waiting-store.ts";
import { StorageError } from "../../../storage/errors.ts";
import { blockStoreContract } from "../../contract/block-store.contract.ts";
import { MemoryBlockStore } from "./memory-block-store.ts";
import { ThinBlockStore } from "./thin-block-store.ts";

blockStoreContract(
  "space-waiting store on a disk with space",
  async (options) => new SpaceWaitingStore(new MemoryBlockStore(options)),
);

describe("when a guest writes to a full disk", () => {
  const disk = new ThinBlockStore({ sizeBytes: 8 * BLOCK_SIZE_BYTES });
  const changes: boolean[] = [];
  let store: SpaceWaitingStore;
  /** The answers to the writes, in the order in which they came. */
  let answers: string[];

  beforeEach(() => {
    vi.useFakeTimers();
    disk.isFull = false;
    disk.trim(0, disk.sizeBytes);
    changes.length = 0;
    answers = [];
    store = new SpaceWaitingStore(disk, (isWaiting) => changes.push(isWaiting));
    void store.write(0, block(1));
    disk.isFull = true;
  });
  afterEach(() => vi.useRealTimers());

  const block = (value: number): Uint8Array => new Uint8Array(BLOCK_SIZE_BYTES).fill(value);
  const valueAt = (index: number): number => {
    const target = new Uint8Array(1);
    void store.read(index * BLOCK_SIZE_BYTES, target);
    return target[0]!;
  };
  const write = (
    index: number,
    value: number,
    writer = { hasLeft: false, keep: (data: Uint8Array) => data },
  ) =>
    Promise.resolve(store.write(index * BLOCK_SIZE_BYTES, block(value), writer)).then(
      () => answers.push(`${value}`),
      (error: StorageError) => answers.push(`${value}: ${error.code}`),
    );
  const aWhile = (): Promise<unknown> => vi.advanceTimersByTimeAsync(60_000);

  test("a write to a full disk waits until there is space, while overwrites and flushes complete", async () => {
    void write(1, 5);
    void write(0, 6);
    await aWhile();
    expect(answers).toEqual(["6"]);
    expect([valueAt(0), valueAt(1)]).toEqual([6, 0]);
    expect(store.flush()).toBeUndefined();
    disk.isFull = false;
    await aWhile();
    expect(answers).toEqual(["6", "5"]);
    expect(valueAt(1)).toBe(5);
    expect(changes).toEqual([true, false]);
  });

  test("writes to one block of a full disk are carried out in order, even if the later one finds space first", async () => {
    void write(1, 5);
    disk.isFull = false;
    void write(1, 6);
    void write(2, 7);
    expect([valueAt(1), valueAt(2)]).toEqual([0, 7]);
    await aWhile();
    expect(answers).toEqual(["7", "5", "6"]);
    expect(valueAt(1)).toBe(6);
  });

  test("a caller whose data was copied may reuse its buffer while the write waits", async () => {
    const buffer = block(5);
    const answered = store.write(BLOCK_SIZE_BYTES, buffer, { hasLeft: false, keep: (data) => data.slice() });
    buffer.fill(0xee);
    disk.isFull = false;
    await aWhile();
    await answered;
    expect(valueAt(1)).toBe(5);
  });

  test("the waiting write of a disconnected client is never carried out, and delays no other write", async () => {
    const client = { hasLeft: false, keep: (data: Uint8Array) => data };
    void write(1, 5, client);
    client.hasLeft = true;
    disk.isFull = false;
    void write(1, 6);
    await aWhile();
    expect(answers).toEqual(["6", "5: STORAGE_LEFT_WAITING"]);
    expect(valueAt(1)).toBe(6);
  });

  test("a write that waits for space also waits while the store is fenced, instead of failing", async () => {
    void write(1, 5);
    disk.isFull = false;
    const fence = vi.spyOn(disk, "write").mockImplementation(() => {
      throw new StorageError({ code: "STORAGE_FENCED", operation: "write" });
    });
    await aWhile();
    expect(answers).toEqual([]);
    fence.mockRestore();
    await aWhile();
    expect(answers).toEqual(["5"]);
  });

  test("when the store closes, writes that wait for space end with STORAGE_LEFT_WAITING", async () => {
    void write(1, 5);
    store.refuseWaiting();
    expect(store.isWaiting).toBe(false);
    expect(() => store.write(BLOCK_SIZE_BYTES, block(6))).toThrow("STORAGE_LEFT_WAITING");
    await aWhile();
    expect(answers).toEqual(["5: STORAGE_LEFT_WAITING"]);
  });

  test("a write that fails for another reason than a full disk does not wait", () => {
    expect(() => store.write(disk.sizeBytes, block(1))).toThrow("STORAGE_OUT_OF_RANGE");
  });
});
