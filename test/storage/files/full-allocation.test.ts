import { execFileSync } from "node:child_process";
import { readFileSync, rmSync, statSync, truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { allocateInFull, isAllocated } from "../../../storage/files/full-allocation.ts";
import { pattern } from "../../contract/block-store.contract.ts";
import { type DiskKind, lackFor, SmallDisk } from "../../small-disk.ts";

const MIB = 1 << 20;
const always = (): boolean => true;

/**
 * Runs tests on a small disk. If this host cannot make such a disk, skips them, and says in their name what is
 * lacking.
 */
function onDisk(kind: DiskKind, suite: (disk: () => SmallDisk) => void): void {
  const lacks = lackFor(kind);
  describe.skipIf(lacks !== undefined)(`${kind}${lacks === undefined ? "" : ` (needs ${lacks})`}`, () => {
    let disk: SmallDisk;
    beforeEach(() => {
      disk = new SmallDisk(kind);
    });
    afterEach(() => disk.remove());
    suite(() => disk);
  });
}

function thinFile(disk: SmallDisk, name: string, sizeBytes: number): { path: string; sizeBytes: number } {
  const path = join(disk.path, name);
  writeFileSync(path, pattern(5000, 1));
  truncateSync(path, sizeBytes);
  return { path, sizeBytes };
}

describe("when thin files get all of their disk space", () => {
  onDisk("ext4", (disk) => {
    it("fully allocated files keep their contents, and can be written everywhere on a full disk", async () => {
      const files = [thinFile(disk(), "a", 8 * MIB), thinFile(disk(), "b", 8 * MIB + 512)];
      const before = files.map(({ path }) => readFileSync(path));
      expect(files.map(isAllocated)).toEqual([false, false]);
      expect(await allocateInFull(files, always)).toBeUndefined();
      expect(files.map(isAllocated)).toEqual([true, true]);
      expect(files.map(({ path }, index) => readFileSync(path).equals(before[index]!))).toEqual([true, true]);
      disk().fill();
      for (const { path, sizeBytes } of files)
        writeFileSync(path, Buffer.alloc(sizeBytes, 7), { flag: "r+", flush: true });
      // All space of these files is allocated already, so the call must succeed although the disk is full.
      expect(await allocateInFull(files, always)).toBeUndefined();
    });

    it("no file is allocated if all of them together do not fit or would leave no reserve", async () => {
      const files = [thinFile(disk(), "a", 8 * MIB), thinFile(disk(), "b", 8 * MIB)];
      const ballast = disk().fill(17 * MIB);
      const freeBytes = disk().freeBytes;
      expect(await allocateInFull(files, always)).toMatchObject({ kind: "full", path: files[0]!.path });
      expect(disk().freeBytes).toBe(freeBytes);
      // Two allocations run at the same time. Each takes into account what the other one still needs, so one of them
      // finds too little space.
      const both = files.map((file) => allocateInFull([file], always));
      expect((await Promise.all(both)).map((problem) => problem?.kind)).toContain("full");
      rmSync(ballast);
      expect(await allocateInFull(files, always)).toBeUndefined();
    });

    it("no space is allocated once the caller needs the files", async () => {
      const file = thinFile(disk(), "a", 8 * MIB);
      expect(await allocateInFull([file], () => false)).toEqual({ kind: "interrupted" });
      expect(isAllocated(file)).toBe(false);
    });
  });

  onDisk("xfs", (disk) => {
    it("files that share blocks get blocks of their own", async () => {
      const file = thinFile(disk(), "a", 16 * MIB);
      writeFileSync(file.path, pattern(16 * MIB, 2));
      const copy = { ...file, path: join(disk().path, "b") };
      execFileSync("cp", ["--reflink=always", file.path, copy.path]);
      const ballast = disk().fill(16 * MIB);
      expect(await allocateInFull([copy], always)).toMatchObject({ kind: "full", missingBytes: 16 * MIB });
      // XFS frees the space of a removed file later, in the background. That of a truncated file is free at once.
      truncateSync(ballast, 0);
      expect(await allocateInFull([copy], always)).toBeUndefined();
      expect(readFileSync(copy.path).equals(readFileSync(file.path))).toBe(true);
      disk().fill();
      writeFileSync(copy.path, Buffer.alloc(16 * MIB, 7), { flag: "r+", flush: true });
    });
  });

  onDisk("btrfs", (disk) => {
    it("files on btrfs are not allocated, because each write there needs new space", async () => {
      const file = thinFile(disk(), "a", 8 * MIB);
      expect(await allocateInFull([file], always)).toEqual({ kind: "no-promise", path: file.path });
      expect(statSync(file.path).blocks * 512).toBeLessThan(MIB);
    });
  });
});
