/** Reads with direct I/O, at any offset and at the end of a file. */

import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import { DirectReader } from "../../../storage/blocks/direct-reader.ts";

const DATA = randomBytes((2 << 20) + 700);

async function readerOf(mayBeShort: boolean): Promise<(offset: number, length: number) => Promise<Buffer>> {
  // `/tmp` may be a tmpfs, which has no direct I/O before Linux 6.6.
  const folder = mkdtempSync("/var/tmp/sj-direct-");
  onTestFinished(() => rmSync(folder, { recursive: true }));
  writeFileSync(join(folder, "disk"), DATA);
  const reader = await DirectReader.open(join(folder, "disk"), { mayBeShort });
  onTestFinished(() => reader.close());
  return async (offset, length) => {
    const target = Buffer.alloc(length, 9);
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
