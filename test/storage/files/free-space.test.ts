/** Tests the rule for free disk space. */

import { statfsSync, statSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, test } from "vitest";
import { reserveBytesOf, reservesOf, SpaceMeter, spaceAt } from "../../../storage/files/free-space.ts";

const MIB = 1 << 20;

test("the reserve is a twentieth of the file system, at most 1 GiB, unless it is configured", () => {
  expect(reserveBytesOf({ blocks: 200, bsize: MIB }, undefined)).toBe(10 * MIB);
  expect(reserveBytesOf({ blocks: 1e6, bsize: MIB }, undefined)).toBe(1024 * MIB);
  expect(reserveBytesOf({ blocks: 200, bsize: MIB }, 64 * MIB)).toBe(64 * MIB);
});

test("a folder that does not exist yet has the reserve of the file system above it", async () => {
  const { blocks, bsize } = statfsSync(tmpdir());
  const reserves = await reservesOf([tmpdir(), tmpdir(), "/no/such/disk"], 2 * blocks * bsize);
  expect(reserves).toEqual([{ device: statSync(tmpdir()).dev, freeBytesMin: 2 * blocks * bsize }]);
  const folder = join(tmpdir(), "not", "mounted");
  expect(spaceAt(folder, reserves).spareBytes).toBeLessThan(0);
  expect(spaceAt(folder, []).spareBytes).toBeGreaterThan(0);
});

test("writers that share the spare space stop at its end, and seldom measure", () => {
  let [spareBytes, measured] = [1000 * MIB, 0];
  const measure = (): number => {
    measured += 1;
    return spareBytes;
  };
  const meters = [new SpaceMeter(measure), new SpaceMeter(measure)];
  for (let turn = 0; meters[turn % 2]!.take(MIB); turn++) spareBytes -= MIB;
  expect(spareBytes).toBe(0);
  expect(measured).toBeLessThan(100);
});
