/** Tests that a backup folder has one whole backup whatever fails, and that a backup changes no other file. */

import { execFileSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import {
  chownSync,
  closeSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { BackupFolder } from "../../../../node/archive/backup/backup-folder.ts";
import { openFolder } from "../../../../node/archive/backup/folder-source.ts";
import { unpackPiece } from "../../../../node/data/restore/restore-source.ts";
import { holesIn } from "../../../../node/formats/backup/image-blocks.ts";
import { closing } from "../../../../node/system/closing.ts";
import { successorId } from "../../../../protocol/lineage.ts";
import { digestOf } from "../../../../storage/blocks/digests.ts";
import { spaceAt } from "../../../../storage/files/free-space.ts";
import { lackFor, SmallDisk } from "../../../small-disk.ts";
import { MemoryBlockStore } from "../../../storage/blocks/memory-block-store.ts";
import { MIB, ServedDisks } from "../../data/backup/served-disks.ts";

const FILES = ["backup.json", "backup.json.spare", "root.raw", "root.raw.sums"];

let top: string;
let folder: string;
let vm: ServedDisks;

beforeEach(() => {
  top = mkdtempSync(join(tmpdir(), "sj-backup-"));
  folder = join(top, "web");
  vm = new ServedDisks().add("root", 16 * MIB);
  vm.write("root", 0, 2 * MIB);
});
afterEach(() => rmSync(top, { recursive: true }));

const listOf = (path = folder) => JSON.parse(readFileSync(join(path, "backup.json"), "utf8"));
const has = (path: string, contents: Buffer): boolean => readFileSync(path).equals(contents);

/** Returns a digest of each disk that a restore reads from the folder. */
function restored(path = folder): Promise<Uint8Array[]> {
  return closing(async (later) => {
    const source = await openFolder(path, later);
    const disks = (await source.describe()).vbds.map(async ({ sizeBytes }, vbd) => {
      const disk = Buffer.alloc(sizeBytes);
      for (const piece of await source.pieces(vbd, 0))
        disk.set(unpackPiece(await source.read(vbd, piece), MIB, undefined), piece * MIB);
      return digestOf(disk);
    });
    return Promise.all(disks);
  });
}

test("the changes take only their own size, even if the whole disk is read; zeroes reach the image", async () => {
  await vm.backUp(folder);
  vm.write("root", 15 * MIB, 8192);
  vm.write("root", 0, Buffer.alloc(MIB));
  let sizes: number[] = [];
  const beforeCommit = (): void => {
    const others = readdirSync(folder).filter((name) => /^root\.raw\.(?!sums)/.test(name));
    sizes = others.map((name) => statSync(join(folder, name)).size);
  };
  await vm.backUp(folder, { isWhole: true, beforeCommit });
  expect(sizes).toHaveLength(1);
  expect(sizes[0]).toBeLessThan(9000);
  expect(has(join(folder, "root.raw"), vm.contents("root"))).toBe(true);
  expect(readdirSync(folder).sort()).toEqual(FILES);
});

test("scattered blocks are read in batches, and only those that were read can be in doubt", async () => {
  vm.write("root", 0, 16 * MIB);
  await vm.backUp(folder);
  for (let offset = 0; offset < 8 * MIB; offset += 8192) vm.write("root", offset, 4096);
  vm.write("root", 9 * MIB, Buffer.alloc(5 * MIB));
  vm.write("root", 15 * MIB, 4096);
  for (const offset of [8192, 3 * 4096, 3 * MIB, 15 * MIB]) vm.damaged.add(offset);
  vm.statusRequests = 0;
  await vm.backUp(folder);
  expect(vm.statusRequests).toBeLessThan(20);
  expect(has(join(folder, "root.raw"), vm.contents("root"))).toBe(true);
  expect(listOf().sums.files["root.raw"].doubted).toEqual([8192, 3 * MIB, 15 * MIB]);
});

test("the holes that changes will fill are found, also across the end of one look at the image", async () => {
  const image = new MemoryBlockStore({ sizeBytes: 40 * MIB });
  for (const offset of [0, 8192, 16 * MIB]) await image.write(offset, Buffer.alloc(4096, 1));
  const at = (offset: number, length = 4096) => ({ offset, length });
  const pieces = [at(0, 3 * 4096), at(MIB), at(16 * MIB - 4096, 3 * 4096), at(40 * MIB - 4096)];
  const holes = [];
  for await (const hole of holesIn(image, pieces)) holes.push(hole);
  expect(holes).toEqual(
    [4096, MIB, 16 * MIB - 4096, 16 * MIB + 4096, 40 * MIB - 4096].map((offset) => at(offset)),
  );
});

test("a backup that is interrupted between two images can be restored, and is finished before the next one", async () => {
  await vm.backUp(folder);
  vm.write("root", 4 * MIB, MIB);
  vm.add("data", MIB).write("data", 0, 4096);
  // A folder in the place of the second image stops the backup after it has patched the first.
  const beforeCommit = (): void =>
    void mkdirSync(join(folder, "data.raw", "in-the-way"), { recursive: true });
  await expect(vm.backUp(folder, { beforeCommit })).rejects.toThrow();
  expect(listOf()).toMatchObject({ next: { point: "1.2" } });
  expect(listOf()).not.toHaveProperty("point");

  rmSync(join(folder, "data.raw"), { recursive: true });
  // As after a power cut, a part of the patch is lost. A restore reads the new backup all the same.
  const fd = openSync(join(folder, "root.raw"), "r+");
  writeSync(fd, Buffer.alloc(8192), 0, 8192, 4 * MIB + 4096);
  closeSync(fd);
  expect(await restored()).toEqual(["root", "data"].map((name) => digestOf(vm.contents(name))));
  const opened = await BackupFolder.open(folder);
  expect(opened.base?.point).toBe("1.2");
  await opened.close();
  for (const name of ["root", "data"]) expect(has(join(folder, `${name}.raw`), vm.contents(name))).toBe(true);
  expect(readdirSync(folder).sort()).toEqual([...FILES, "data.raw", "data.raw.sums"].sort());
});

test.each(["root.raw.new", "data.raw.changes"])(
  "an interrupted backup without its %s is not restored, and the next backup is whole",
  async (lost) => {
    vm.add("data", MIB);
    await vm.backUp(folder);
    // A smaller disk gets a new image. A folder in the place of the first image stops the merge.
    vm.disks.clear();
    vm.add("first", MIB)
      .add("root", 8 * MIB)
      .add("data", MIB)
      .write("root", 0, MIB);
    const beforeCommit = (): void => void mkdirSync(join(folder, "first.raw", "x"), { recursive: true });
    await expect(vm.backUp(folder, { beforeCommit })).rejects.toThrow();
    rmSync(join(folder, "first.raw"), { recursive: true });
    // An image that has been renamed is not taken for a lost one.
    renameSync(join(folder, "first.raw.new"), join(folder, "first.raw"));
    const digests = [...vm.disks.keys()].map((name) => digestOf(vm.contents(name)));
    expect(await restored()).toEqual(digests);

    // A file system that clones files has patched a clone, and needs that in place of the changes.
    const isCloned = listOf().next.vbds[2].how === "new";
    const file = isCloned ? lost.replace("changes", "new") : lost;
    rmSync(join(folder, file));
    await expect.soft(restored()).rejects.toThrow(`${file} is missing`);
    const opened = await BackupFolder.open(folder);
    expect.soft(opened.base).toBeUndefined();
    await opened.close();
    await vm.backUp(folder, { isWhole: true });
    expect(await restored()).toEqual(digests);
  },
);

test.each([
  ["shortened", (path: string) => truncateSync(path, MIB)],
  ["deleted", (path: string) => rmSync(path)],
])(
  "an interrupted backup whose image was %s is not restored, and the next backup is whole",
  async (_, harm) => {
    await vm.backUp(folder);
    const root = vm.disks.get("root")!;
    vm.disks.clear();
    vm.add("first", MIB).disks.set("root", root);
    const beforeCommit = (): void => void mkdirSync(join(folder, "first.raw", "x"), { recursive: true });
    await expect(vm.backUp(folder, { beforeCommit })).rejects.toThrow();
    rmSync(join(folder, "first.raw"), { recursive: true });
    // A file system that clones files has patched a clone.
    const file = listOf().next.vbds[1].how === "new" ? "root.raw.new" : "root.raw";
    harm(join(folder, file));
    await expect(restored()).rejects.toThrow(`${file} is missing or incomplete`);
    const opened = await BackupFolder.open(folder);
    expect(opened.base).toBeUndefined();
    await opened.close();
    await vm.backUp(folder, { isWhole: true });
    expect(await restored()).toEqual(["first", "root"].map((name) => digestOf(vm.contents(name))));
  },
);

test("a copy made with `cp -al` keeps its contents, also one made during the backup", async () => {
  await vm.backUp(folder);
  for (const isDuring of [false, true]) {
    const [kept, before] = [join(top, `kept-${isDuring}`), vm.contents("root")];
    const link = (): void => void execFileSync("cp", ["-al", folder, kept]);
    if (!isDuring) link();
    vm.write("root", MIB, 2 * MIB);
    await vm.backUp(folder, isDuring ? { beforeCommit: link } : {});
    expect(has(join(kept, "root.raw"), before)).toBe(true);
    expect(has(join(folder, "root.raw"), vm.contents("root"))).toBe(true);
  }
});

test("a symbolic link in an image's place is not written through, whenever it appears", async () => {
  await vm.backUp(folder);
  const [image, target, before] = [join(folder, "root.raw"), join(top, "target"), vm.contents("root")];
  const link = (): void => {
    renameSync(image, target);
    symlinkSync(target, image);
  };
  vm.write("root", 0, MIB);
  link();
  await expect(vm.backUp(folder)).rejects.toThrow("is a symbolic link");
  await expect(restored()).rejects.toThrow("is a symbolic link");
  renameSync(target, image);
  await vm.backUp(folder, { beforeCommit: link }).catch(() => undefined);
  expect(has(target, before)).toBe(true);
});

test.skipIf(process.geteuid?.() !== 0)("another user's file gets no data", async () => {
  await vm.backUp(folder);
  chownSync(join(folder, "root.raw"), 12345, 12345);
  vm.write("root", 0, MIB);
  await vm.backUp(folder);
  expect(statSync(join(folder, "root.raw"))).toMatchObject({ uid: 0, mode: 0o100600 });
  expect(has(join(folder, "root.raw"), vm.contents("root"))).toBe(true);
});

test("the image of a removed disk stays, and the user is told where", async () => {
  vm.add("data", MIB).write("data", 0, 4096);
  await vm.backUp(folder);
  const data = vm.contents("data");
  vm.disks.delete("data");
  const kept = join(folder, "data.removed-20260101T000000.raw");
  expect(await vm.backUp(folder)).toEqual([expect.stringContaining(kept)]);
  expect(await vm.backUp(folder)).toEqual([]);
  expect(has(kept, data)).toBe(true);
  expect(listOf().vbds).toMatchObject([{ name: "root" }]);
});

test("an older state does not replace a newer backup; generations count before clocks", async () => {
  await vm.backUp(folder, { generation: 2 });
  const [earlier, later] = ["2025-01-01T00:00:00.000Z", "2027-01-01T00:00:00.000Z"];
  await expect(vm.backUp(folder, { generation: 2, takenAt: earlier })).rejects.toThrow("is newer than");
  await expect(vm.backUp(folder, { takenAt: later, isCurrent: true })).rejects.toThrow("is newer than");
  expect(listOf().point).toBe("1.1");
  await vm.backUp(folder, { generation: 2, takenAt: earlier, isCurrent: true });
  await vm.backUp(folder, { generation: 3, takenAt: "2024-01-01T00:00:00.000Z" });
  expect(listOf().generation).toBe(3);
});

test("a backup with writes that an adoption has lost is kept aside, once, and can be restored", async () => {
  const [adopted, saved] = ["2026-01-01T00:00:00.000Z", "2026-01-02T03:04:05.000Z"];
  await vm.backUp(folder, { generation: 3, takenAt: saved });
  const lost = await restored();
  vm.write("root", 0, MIB);
  const setbacks = [{ generation: 5, fromGeneration: 3, fromAt: adopted }];
  const aside = join(folder, "before-adoption-20260102T030405");
  expect(await vm.backUp(folder, { generation: 5, setbacks })).toEqual([expect.stringContaining(aside)]);
  expect([await restored(aside), await restored()]).toEqual([lost, [digestOf(vm.contents("root"))]]);
  expect(await vm.backUp(folder, { generation: 5, setbacks, isCurrent: true })).toEqual([]);
});

test.each([
  ["the very point", { fromGeneration: 3, fromAt: "2026-01-02T00:00:00.000Z" }],
  ["the end of its generation", { fromGeneration: 3 }],
  ["a later generation", { fromGeneration: 4, fromAt: "2025-01-01T00:00:00.000Z" }],
])("a backup is replaced as usual after an adoption of %s", async (_, from) => {
  await vm.backUp(folder, { generation: 3, takenAt: "2026-01-02T00:00:00.000Z" });
  expect(await vm.backUp(folder, { generation: 5, setbacks: [{ generation: 5, ...from }] })).toEqual([]);
  expect(readdirSync(folder).sort()).toEqual(FILES);
});

test("a folder of version 5344a258 is restored and continued", async () => {
  mkdirSync(folder);
  writeFileSync(join(folder, "root.raw"), vm.contents("root"));
  const { size, mtimeNs } = statSync(join(folder, "root.raw"), { bigint: true });
  const vbds = [{ name: "root", file: "root.raw", asWritten: `${size} ${mtimeNs}` }];
  const taken = { point: "1.7", takenAt: "2025-05-01T02:00:00.000Z" };
  const list = {
    domain: "d1",
    name: "web",
    ...taken,
    hypervisor: "wasm",
    memoryBytes: 1,
    config: "{}",
    vbds,
  };
  writeFileSync(join(folder, "backup.json"), JSON.stringify(list));
  // What that version leaves when it is killed while it reads.
  writeFileSync(join(folder, "root.raw.new"), "");
  expect(await restored()).toEqual([digestOf(vm.contents("root"))]);
  const opened = await BackupFolder.open(folder);
  expect(opened.base).toEqual(taken);
  await opened.close();
  vm.write("root", 8 * MIB, MIB);
  await vm.backUp(folder);
  expect(has(join(folder, "root.raw"), vm.contents("root"))).toBe(true);
  expect(readdirSync(folder).sort()).toEqual(FILES);
});

for (const kind of ["ext4", "btrfs"] as const)
  describe.skipIf(lackFor(kind) !== undefined)(`on a small disk with ${kind}`, () => {
    let disk: SmallDisk;
    beforeEach(() => {
      disk = new SmallDisk(kind);
      folder = join(disk.path, "web");
    });
    afterEach(() => disk.remove());

    test("the last backup stays whole if the changes fit once but not twice", async () => {
      await vm.backUp(folder);
      const before = vm.contents("root");
      vm.write("root", MIB, 12 * MIB);
      let ballast = "";
      const beforeCommit = (): void => {
        ballast = disk.fill(5 * MIB);
      };
      await expect(vm.backUp(folder, { beforeCommit })).rejects.toThrow(
        /disk is full; the backup of 2026-01-01/,
      );
      expect(has(join(folder, "root.raw"), before)).toBe(true);
      expect(statSync(join(folder, "root.raw")).blocks * 512).toBeLessThan(3 * MIB);
      expect(readdirSync(folder).sort()).toEqual(FILES);
      const opened = await BackupFolder.open(folder);
      expect(opened.base?.point).toBe("1.1");
      await opened.close();

      rmSync(ballast);
      execFileSync("sync", ["-f", folder]);
      await vm.backUp(folder);
      expect(has(join(folder, "root.raw"), vm.contents("root"))).toBe(true);
    });

    test.skipIf(kind !== "ext4")(
      "the guests' file system keeps its reserve; a read-only one is named",
      async () => {
        const freeBytesMin = disk.freeBytes - 6 * MIB;
        const reserves = [{ device: statSync(disk.path).dev, freeBytesMin }];
        vm.write("root", 0, 12 * MIB);
        await expect(vm.backUp(folder, { reserves })).rejects.toThrow("this host's guests write to");
        expect(readdirSync(folder)).toEqual([]);
        expect(spaceAt(folder, reserves).spareBytes).toBeGreaterThan(5 * MIB);
        const small = [{ ...reserves[0]!, freeBytesMin: MIB }];
        expect(await vm.backUp(folder, { reserves: small })).toEqual([
          expect.stringContaining("not mounted"),
        ]);

        execFileSync("mount", ["-o", "remount,ro", disk.path]);
        for (const path of [folder, join(disk.path, "other")])
          await expect(vm.backUp(path)).rejects.toThrow("mounted read-only");
      },
    );
  });

test("a restored VM continues its predecessor's folder, and no other VM does", async () => {
  const lost = randomUUID();
  await vm.backUp(folder, { domain: lost, generation: 7 });
  const { takenAt } = listOf();
  await expect(vm.backUp(folder, { domain: randomUUID() })).rejects.toMatchObject({
    remedy: expect.stringContaining(`sojourn backup web --to ${folder}-`),
  });
  const domain = successorId(successorId(lost, randomUUID()), randomUUID());
  vm.write("root", 0, MIB);
  await vm.backUp(folder, { domain, isWhole: true });
  expect(listOf()).toMatchObject({ domain, generation: 1 });
  await expect(vm.backUp(folder, { domain: lost, generation: 7, takenAt })).rejects.toThrow("is newer than");
  expect(await restored()).toEqual([digestOf(vm.contents("root"))]);
});

test("a pipe is not read as an image, and neither a pipe nor a huge file as backup.json", async () => {
  await vm.backUp(folder);
  const [list, image] = [join(folder, "backup.json"), join(folder, "root.raw")];
  rmSync(image);
  execFileSync("mkfifo", [image]);
  await expect(restored()).rejects.toThrow("not a regular file");
  for (const spoil of [() => truncateSync(list, 3 * 2 ** 30), () => renameSync(image, list)]) {
    spoil();
    await expect(restored()).rejects.toThrow("is not Sojourn's");
    await expect(vm.backUp(folder)).rejects.toThrow("is not Sojourn's");
  }
});
