/** Reads with direct I/O, at any offset and at the end of a file. */

import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import { takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import { DirectReader } from "../../../storage/blocks/direct-reader.ts";

const DATA = randomBytes((2 << 20) + 700);

async function readerOf(mayBeShort: boolean, allocate: (length: number) => Buffer = Buffer.alloc) {
  // `/tmp` may be a tmpfs, which has no direct I/O before Linux 6.6.
  const folder = mkdtempSync("/var/tmp/sj-direct-");
  onTestFinished(() => rmSync(folder, { recursive: true }));
  writeFileSync(join(folder, "disk"), DATA);
  const reader = await DirectReader.open(join(folder, "disk"), { mayBeShort });
  onTestFinished(() => reader.close());
  return async (offset: number, length: number) => {
    const target = allocate(length).fill(9);
    await reader.read(offset, target);
    return target;
  };
}

it("reads unaligned ranges side by side, and fails beyond the end", async () => {
  const read = await readerOf(false);
  const offsets = [0, 1, 4096, 5000, DATA.length - 1];
  const found = await Promise.all(offsets.map((offset) => read(offset, DATA.length - offset)));
  expect(offsets.filter((offset, index) => !found[index]!.equals(DATA.subarray(offset)))).toEqual([]);
  await expect(read(DATA.length - 1, 2)).rejects.toThrow("truncated");
});

it("reads zeroes beyond the end of an image", async () => {
  const read = await readerOf(true);
  expect((await read(0, 4 << 20)).equals(Buffer.concat([DATA], 4 << 20))).toBe(true);
});

it("fills an aligned buffer, also where an image ends within it", async () => {
  const read = await readerOf(true, takeBuffer);
  const whole = Buffer.concat([DATA], 3 << 20);
  for (const offset of [4096, 2 << 20])
    expect((await read(offset, 1 << 20)).equals(whole.subarray(offset, offset + (1 << 20)))).toBe(true);
});
