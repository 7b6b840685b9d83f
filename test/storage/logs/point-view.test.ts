import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it, onTestFinished } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { CutStore } from "../../../storage/blocks/cut-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { ScratchStore } from "../../../storage/blocks/scratch-store.ts";
import { changedBlocks, PointView } from "../../../storage/logs/point-view.ts";
import { UndoLog } from "../../../storage/logs/undo-log.ts";
import {
  blockStoreContract,
  bytesOf,
  expectSameBytes,
  pattern,
} from "../../contract/block-store.contract.ts";

const B = BLOCK_SIZE_BYTES;
const SIZE_BYTES = 20 * B + 700;
const directory = mkdtempSync(join(tmpdir(), "sojourn-view-"));
afterAll(() => rmSync(directory, { recursive: true }));
let count = 0;
const newPath = () => join(directory, `file-${count++}`);

/** A file with data in its first ten blocks and in its short last one. */
async function filledCopy(): Promise<{ copy: FileBlockStore; before: Uint8Array }> {
  const copy = FileBlockStore.create(newPath(), { sizeBytes: SIZE_BYTES });
  await copy.write(0, pattern(10 * B, 1));
  await copy.write(20 * B, pattern(700, 2));
  return { copy, before: await bytesOf(copy) };
}

/** Returns an undo log with these blocks as they are now. */
async function saved(copy: BlockStore, blocks: number[]): Promise<UndoLog> {
  const log = await UndoLog.open(newPath(), copy);
  onTestFinished(() => log.close());
  await log.save(copy, [...BlockBitmap.of(blockCountOf(copy.sizeBytes), blocks).runs()]);
  return log;
}

/** Runs `meanwhile` once, after the store has read and before it answers. */
function interrupted(store: BlockStore, meanwhile: () => Promise<void>): BlockStore {
  const read = store.read.bind(store);
  let isDue = true;
  store.read = async (...asked) => {
    await read(...asked);
    if (!isDue) return;
    isDue = false;
    await meanwhile();
  };
  return store;
}

async function holesOf(store: Pick<BlockStore, "extents">): Promise<number[][]> {
  const extents = (await store.extents(0, SIZE_BYTES))!;
  expect(extents.reduce((sum, { length }) => sum + length, 0)).toBe(SIZE_BYTES);
  return extents.filter(({ zero }) => zero).map(({ offset, length }) => [offset / B, (offset + length) / B]);
}

describe("a view of a point", () => {
  it("shows each block as the oldest undo log has it, at any alignment", async () => {
    const { copy, before } = await filledCopy();
    const first = await saved(copy, [2, 3, 20]);
    await copy.write(2 * B, pattern(2 * B, 3));
    await copy.write(20 * B, pattern(700, 4));
    const second = await saved(copy, [3, 4, 15]);
    await copy.writeZeroes(3 * B, 2 * B, { mayUnmap: true });
    await copy.write(15 * B, pattern(B, 5));
    const view = new PointView(copy, { segments: () => [first, second], rollBacks: () => 0 });
    expectSameBytes(await bytesOf(view), before);
    for (const [offset, length] of [
      [2 * B + 5, 9],
      [B + 1, 3 * B],
      [SIZE_BYTES - 3, 3],
    ] as const) {
      const target = new Uint8Array(length);
      await view.read(offset, target);
      expectSameBytes(target, before.subarray(offset, offset + length));
    }
    // Blocks 3 and 4 are holes in the copy now, and a backup must not skip them.
    expect(await holesOf(view)).toEqual([
      [10, 15],
      [16, 20],
    ]);
    expect([...changedBlocks([first, second], SIZE_BYTES)]).toEqual([2, 3, 4, 15, 20]);
    expect([...changedBlocks([first, second], 4 * B)]).toEqual([2, 3]);
    expect(() => view.write()).toThrow(/STORAGE_READ_ONLY/);
    await view.close();
  });

  it("shows zeroes where a long hole has got data since", async () => {
    const copy = FileBlockStore.create(newPath(), { sizeBytes: 600 * B });
    await copy.write(599 * B, pattern(B, 1));
    const before = await bytesOf(copy);
    const log = await saved(copy, [...BlockBitmap.full(600)]);
    await copy.write(0, pattern(600 * B, 2));
    const view = new PointView(copy, { segments: () => [log], rollBacks: () => 0 });
    expectSameBytes(await bytesOf(view), before);
    await view.close();
  });

  it("reads again if an undo log is written back into the copy during the read", async () => {
    const { copy, before } = await filledCopy();
    let segments = [await saved(copy, [1])];
    let rollBacks = 0;
    await copy.write(B, pattern(B, 7));
    const rollBack = async (): Promise<void> => {
      await copy.write(B, before.subarray(B, 2 * B));
      segments = [];
      rollBacks += 1;
    };
    const view = new PointView(interrupted(copy, rollBack), {
      segments: () => segments,
      rollBacks: () => rollBacks,
    });
    expectSameBytes(await bytesOf(view), before);
    await view.close();
  });
});

it("a cut counts blocks as data that the guest has discarded since", async () => {
  const store = new CutStore((await filledCopy()).copy);
  const cut = store.cut(BlockBitmap.full(21), { file: newPath(), mayAdd: () => true });
  await store.trim(2 * B, 3 * B);
  expect(await holesOf(store)).toEqual([
    [2, 5],
    [10, 20],
  ]);
  expect(await holesOf(cut)).toEqual([[10, 20]]);
  await store.close();
});

blockStoreContract(
  "scratch store",
  async (options) => new ScratchStore(FileBlockStore.create(newPath(), options), newPath()),
);

describe("a scratch store", () => {
  it("keeps the rest of a block that is written in part, never changes its base, and has no file", async () => {
    const { copy, before } = await filledCopy();
    const folder = mkdtempSync(join(directory, "scratch-"));
    const store = new ScratchStore(copy, join(folder, "file"));
    const expected = Buffer.from(before);
    await store.write(B - 10, pattern(B + 20, 8));
    expected.set(pattern(B + 20, 8), B - 10);
    await store.writeZeroes(5 * B + 1, 2 * B);
    expected.fill(0, 5 * B + 1, 7 * B + 1);
    await store.write(SIZE_BYTES - 2, pattern(2, 9));
    expected.set(pattern(2, 9), SIZE_BYTES - 2);
    expectSameBytes(await bytesOf(store), expected);
    expectSameBytes(await bytesOf(copy), before);
    expect(readdirSync(folder)).toEqual([]);
    await store.close();
  });

  it("loses neither of two writes to one block that come at the same time", async () => {
    const { copy, before } = await filledCopy();
    const store: ScratchStore = new ScratchStore(
      interrupted(copy, () => store.write(0, pattern(512, 3))),
      newPath(),
    );
    await store.write(512, pattern(512, 4));
    const expected = Buffer.concat([pattern(512, 3), pattern(512, 4), before.subarray(1024)]);
    expectSameBytes(await bytesOf(store), expected);
    await store.close();
  });
});
