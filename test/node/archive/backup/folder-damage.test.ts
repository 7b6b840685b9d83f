/** Tests that damage in a backup folder is found, is never restored in silence, and is mended by a backup. */

import { execFileSync } from "node:child_process";
import { hash, randomBytes } from "node:crypto";
import {
  ftruncateSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { crc32 } from "node:zlib";
import { afterEach, beforeEach, expect, test } from "vitest";
import { BackupFolder } from "../../../../node/archive/backup/backup-folder.ts";
import { reportOn } from "../../../../node/archive/backup/folder-report.ts";
import { openFolder } from "../../../../node/archive/backup/folder-source.ts";
import { sampleOf, sliceOf } from "../../../../node/archive/backup/slices.ts";
import { rangeOfPiece, unpackPiece } from "../../../../node/data/restore/restore-source.ts";
import { closing } from "../../../../node/system/closing.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { SumFile } from "../../../../storage/sums/sum-file.ts";
import { PAGE_SUMS } from "../../../../storage/sums/sum-page.ts";
import { flipBit, silently } from "../../../rot.ts";
import { forSeeds, type Random } from "../../../storage/random.ts";
import { MIB, ServedDisks } from "../../data/backup/served-disks.ts";

let top: string;
let folder: string;
let vm: ServedDisks;

beforeEach(() => {
  top = mkdtempSync(join(tmpdir(), "sj-damage-"));
  folder = join(top, "web");
  vm = new ServedDisks().add("root", MIB + 512);
  vm.write("root", 0, 64 << 10);
  vm.write("root", MIB, 512);
});
afterEach(() => rmSync(top, { recursive: true }));

const pathOf = (file: string): string => join(folder, file);
const hashesOfVm = (): string[] => [...vm.disks.keys()].map((name) => hash("sha256", vm.contents(name)));
const listOf = () => JSON.parse(readFileSync(pathOf("backup.json"), "utf8"));

/** Reads the folder as a restore does. */
function restored({ isSalvage = false } = {}) {
  return closing(async (later) => {
    const source = await openFolder(folder, later, { isSalvage });
    const { notes, ...state } = await source.describe();
    const hashes: string[] = [];
    try {
      for (const [vbd, { sizeBytes }] of state.vbds.entries()) {
        const disk = Buffer.alloc(sizeBytes);
        for (const piece of await source.pieces(vbd, 0)) {
          const { offset, length } = rangeOfPiece(piece, sizeBytes);
          disk.set(unpackPiece(await source.read(vbd, piece), length, undefined), offset);
        }
        hashes.push(hash("sha256", disk));
      }
    } finally {
      await source.refuseDamaged();
    }
    return { hashes, state, notes };
  });
}

/** Leaves a backup whose merge has not begun. A folder in the place of its first image stops it. */
async function interruptBackup(): Promise<void> {
  const root = vm.disks.get("root")!;
  vm.disks.clear();
  vm.add("first", 8192).disks.set("root", root);
  vm.write("first", 0, 8192);
  for (const offset of [0, 16384, 512 << 10]) vm.write("root", offset, 8192);
  const beforeCommit = (): void => void mkdirSync(pathOf("first.raw/x"), { recursive: true });
  await expect(vm.backUp(folder, { beforeCommit })).rejects.toThrow();
  rmSync(pathOf("first.raw"), { recursive: true });
}

async function expectSound(): Promise<void> {
  expect(await reportOn(folder)).toMatchObject({ damage: [], ok: true, isComplete: true });
  expect(await restored()).toMatchObject({ hashes: hashesOfVm(), notes: [] });
}

const HARMS: Record<string, (path: string, at: number, random: Random) => void> = {
  flipped: (path, at, random) => flipBit(path, at, random.below(8)),
  zeroed: (path, at) => {
    const from = at - (at % 4096);
    const length = Math.min(4096, statSync(path).size - from);
    silently(path, (fd) => writeSync(fd, Buffer.alloc(length), 0, length, from));
  },
  cut: (path, at) => silently(path, (fd) => ftruncateSync(fd, at)),
  deleted: (path) => rmSync(path),
};

test.each(["finished", "interrupted"])(
  "damage to each file of a %s backup is found or harmless, and the next backup mends it",
  async (kind) => {
    const base = randomBytes(20_480);
    const layer = vm.addLayer(base);
    await vm.backUp(folder);
    if (kind === "interrupted") await interruptBackup();
    await expectSound();
    const {
      hashes,
      state: { layers: _, ...state },
    } = await restored();
    const sound = join(top, "sound");
    execFileSync("cp", ["-a", folder, sound]);
    await forSeeds(Number(process.env.SEEDS ?? 1), async (random) => {
      for (const file of readdirSync(sound)) {
        for (const [how, harm] of Object.entries(HARMS)) {
          rmSync(folder, { recursive: true });
          execFileSync("cp", ["-a", sound, folder]);
          const at = random.below(Math.min(statSync(pathOf(file)).size, 80 << 10));
          harm(pathOf(file), at, random);
          const what = `${file}, ${how} at ${at}`;
          const { ok, isComplete } = await reportOn(folder);
          const result = await restored().catch((error: unknown) => error);
          if (result instanceof Error)
            expect([result, ok], what).toMatchObject([{ code: "RESTORE_FOLDER" }, false]);
          else expect(result, what).toMatchObject({ hashes, state });
          if (ok) expect(isComplete && readFileSync(pathOf(layer)).equals(base), what).toBe(true);
          const notes = await vm.backUp(folder);
          if (!ok) expect(notes.join("\n"), what).toMatch(/^mended: /m);
          await expectSound();
          expect(readFileSync(pathOf(layer)).equals(base), what).toBe(true);
        }
      }
    });
  },
  600_000,
);

test("a restore names the disk and all damaged ranges, also lost data; a salvage takes the rest", async () => {
  await vm.backUp(folder);
  flipBit(pathOf("root.raw"), 5000);
  flipBit(pathOf("root.raw"), MIB + 1);
  const text = "the disk root is damaged in 4.5KiB of root.raw (bytes 4096-8191, 1048576-1049087)";
  await expect(restored()).rejects.toThrow(text);
  expect(await restored({ isSalvage: true })).toMatchObject({
    hashes: [hash("sha256", readFileSync(pathOf("root.raw")))],
    notes: [expect.stringContaining(text)],
  });
  for (const size of [0, MIB + 512]) truncateSync(pathOf("root.raw"), size);
  await expect(restored()).rejects.toThrow("(bytes 0-65535, 1048576-1049087)");
});

test("a damaged backup.json is not believed if it has no spare copy", async () => {
  await vm.backUp(folder);
  rmSync(pathOf("backup.json.spare"));
  const text = readFileSync(pathOf("backup.json"), "utf8");
  for (const word of ['name": "root', "sums", "4194304"]) {
    writeFileSync(pathOf("backup.json"), text);
    flipBit(pathOf("backup.json"), text.indexOf(word));
    await expect(restored()).rejects.toThrow("backup.json is damaged");
    await expect(vm.backUp(folder)).rejects.toThrow("is damaged");
    expect(await reportOn(folder)).toMatchObject({ ok: false, takesBackups: false });
  }
  expect((await restored({ isSalvage: true })).hashes).toEqual(hashesOfVm());
});

test("damaged changes can be salvaged until a backup reads the VM, and are refused without checksums too", async ({
  skip,
}) => {
  await vm.backUp(folder);
  await interruptBackup();
  skip(listOf().next.vbds[1].how === "new", "this file system clones images");
  // The head of the third record.
  silently(pathOf("root.raw.changes"), (fd) => writeSync(fd, Buffer.alloc(16), 0, 16, 2 * (16 + 8192)));
  await (await BackupFolder.open(folder)).close();
  await expect(restored()).rejects.toThrow("(bytes 524288-532479); root.raw.changes is damaged");
  vm.write("root", 512 << 10, Buffer.alloc(8192));
  expect((await restored({ isSalvage: true })).hashes).toEqual(hashesOfVm());
  writeFileSync(
    pathOf("backup.json"),
    JSON.stringify({ ...listOf(), next: { ...listOf().next, sums: undefined } }),
  );
  await expect(restored()).rejects.toThrow("root.raw.changes is damaged");
});

test("an image without checksums is compared with the VM, and blocks that differ are kept aside", async () => {
  await vm.backUp(folder);
  writeFileSync(pathOf("backup.json"), JSON.stringify({ ...listOf(), sums: undefined }));
  flipBit(pathOf("root.raw"), 5000);
  const former = readFileSync(pathOf("root.raw")).subarray(4096, 8192);
  expect(await reportOn(folder)).toMatchObject({ ok: false, isComplete: false, damage: [] });
  expect((await restored()).notes).toEqual([expect.stringContaining("have no checksums")]);
  vm.write("root", 8192, 4096);
  expect((await vm.backUp(folder))[1]).toContain("(bytes 4096-8191) differed from the VM");
  expect(readFileSync(pathOf("root.raw.differed-20260101T000000")).subarray(16, -16)).toEqual(former);
  expect((await reportOn(folder)).differed).toEqual(["root.raw.differed-20260101T000000"]);
  await expectSound();
});

test("each backup checks the next slice, and all of the folder once it has found damage", async () => {
  const region = PAGE_SUMS * 4096;
  vm.add("root", 34 * region);
  for (let index = 0; index < 34; index++) vm.write("root", index * region, 4096);
  await vm.backUp(folder);
  for (const index of [20, 33]) flipBit(pathOf("root.raw"), index * region);
  expect(await vm.backUp(folder)).toEqual([]);
  expect((await vm.backUp(folder))[1]).toContain("mended: the disk root is damaged in 8KiB");
  flipBit(pathOf("root.raw"), 10 * region);
  const nowMs = Date.now() + 29 * 86_400_000;
  expect((await vm.backUp(folder, { nowMs }))[1]).toContain("mended: the disk root is damaged in 4KiB");
});

test("30 daily slices cover a sparse disk of 10 TiB, and a sample has its share of the data", async () => {
  const sums = SumFile.create(join(top, "sums"), { sizeBytes: 10 * 2 ** 40, isZero: true });
  for (let page = 5; page < 1005; page++) sums.set(page * PAGE_SUMS, Uint32Array.of(7));
  const seen = new BlockBitmap(sums.blockCount);
  for (let day = 0, from = 0; day < 30; day++) {
    const { runs, next } = sliceOf(sums, { from, share: 1 / 30 });
    expect(runs.flatMap((run) => [...sums.storedIn(run)])).toHaveLength(34);
    for (const { start, count } of runs) seen.addRange(start, count);
    from = next;
  }
  expect(seen.population).toBe(sums.blockCount);
  for (const share of [0.05, 0.99])
    expect(sampleOf(sums, share).flatMap((run) => [...sums.storedIn(run)])).toHaveLength(share * 1000);
  await sums.close();
});

test("a copy made with `cp -al` stays sound, and the sums are as the manual says", async () => {
  await vm.backUp(folder);
  execFileSync("cp", ["-al", folder, join(top, "kept")]);
  vm.write("root", 4096, 4096);
  await vm.backUp(folder);
  expect(await reportOn(join(top, "kept"))).toMatchObject({ ok: true, isComplete: true });
  const sums = readFileSync(pathOf("root.raw.sums"));
  expect(sums.readUInt32LE(4)).toBe(crc32(vm.contents("root").subarray(4096, 8192)));
  expect(sums.readUInt32LE(508)).toBe(crc32(sums.subarray(0, 508), listOf().sums.files["root.raw"].seal.id));
});

test("a check raises no alarm about a backup that is made meanwhile", async () => {
  vm.add("data", 4096).write("data", 0, 4096);
  await vm.backUp(folder);
  vm.write("data", 0, 4096);
  let backup: Promise<unknown> | undefined;
  const onRead = async (): Promise<void> => void (await (backup ??= vm.backUp(folder)));
  await expect(reportOn(folder, { onRead })).rejects.toMatchObject({ code: "FOLDER_NOT_CHECKED" });
});
