import { expect, it } from "vitest";
import { UnflushedBlocks } from "../../../storage/blocks/unflushed-blocks.ts";

const done = async (): Promise<void> => {};

it("before the first flush, every block of a vbd counts as unflushed", async () => {
  const vbd = new UnflushedBlocks(5);
  expect([...vbd.blocks()]).toEqual([0, 1, 2, 3, 4]);
  await vbd.flush(done);
  expect([...vbd.blocks()]).toEqual([]);
});

it("a block written during a flush stays unflushed after that flush", async () => {
  const vbd = new UnflushedBlocks(5);
  await vbd.flush(done);
  vbd.add({ start: 1, count: 2 });
  const disk = Promise.withResolvers<void>();
  const flushed = vbd.flush(() => disk.promise);
  vbd.add({ start: 2, count: 1 });
  expect([...vbd.blocks()]).toEqual([1, 2]);
  disk.resolve();
  await flushed;
  expect([...vbd.blocks()]).toEqual([2]);
});

it("a failed flush leaves all blocks unflushed", async () => {
  const vbd = new UnflushedBlocks(5);
  await vbd.flush(done);
  vbd.add({ start: 3, count: 1 });
  await expect(vbd.flush(() => Promise.reject(new Error("EIO")))).rejects.toThrow("EIO");
  expect([...vbd.blocks()]).toEqual([3]);
});
