/** Tests that a backup folder has exactly the older states that its rule keeps, each as the VM was, whatever fails. */

import { execFileSync, spawnSync } from "node:child_process";
import { hash, randomBytes } from "node:crypto";
import {
  existsSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate as nextTurn } from "node:timers/promises";
import { crc32 } from "node:zlib";
import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { reportOn } from "../../../../node/archive/backup/folder-report.ts";
import { openFolder } from "../../../../node/archive/backup/folder-source.ts";
import { statesOf } from "../../../../node/archive/backup/older-states.ts";
import { unpackPiece } from "../../../../node/data/restore/restore-source.ts";
import { readList } from "../../../../node/formats/backup/backup-list.ts";
import { closing } from "../../../../node/system/closing.ts";
import { SEED, seeded } from "../../../seeded.ts";
import { lackFor, SmallDisk } from "../../../small-disk.ts";
import { MIB, ServedDisks } from "../../data/backup/served-disks.ts";

const BLOCK = 4096;

let top: string;
let folder: string;
let vm: ServedDisks;
/** What the VM's disks were at each backup, by its point. */
let truth: Map<string, Record<string, string>>;

beforeEach(() => {
  vi.stubEnv("TZ", "UTC");
  top = mkdtempSync(join(tmpdir(), "sj-history-"));
  folder = join(top, "web");
  vm = new ServedDisks().add("root", MIB + 8 * BLOCK);
  vm.write("root", 0, MIB);
  truth = new Map();
});
afterEach(() => {
  vi.unstubAllEnvs();
  rmSync(top, { recursive: true });
});

/** The backup number N has the point 1.N, and is that of 2026-01-N. */
function night(options: Parameters<ServedDisks["backUp"]>[1] = {}): Promise<string[]> {
  const disks = [...vm.disks.keys()].map((name) => [name, hash("md5", vm.contents(name))]);
  truth.set(`1.${truth.size + 1}`, Object.fromEntries(disks));
  return vm.backUp(folder, options);
}

async function nights(count: number, keep = "10"): Promise<void> {
  for (let left = count; left > 0; left--) {
    vm.write("root", truth.size * BLOCK, BLOCK);
    await night({ keep });
  }
}

function restored(point: string, { path = folder, isSalvage = false } = {}) {
  return closing(async (later) => {
    const source = await openFolder(path, later, { point, isSalvage });
    const disks: Record<string, string> = {};
    try {
      for (const [vbd, { name, sizeBytes }] of (await source.describe()).vbds.entries()) {
        const disk = Buffer.alloc(sizeBytes);
        for (const piece of await source.pieces(vbd, 0)) {
          const length = Math.min(MIB, sizeBytes - piece * MIB);
          disk.set(unpackPiece(await source.read(vbd, piece), length, undefined), piece * MIB);
        }
        disks[name] = hash("md5", disk);
      }
    } finally {
      await source.refuseDamaged();
    }
    return disks;
  });
}

async function listed(path = folder): Promise<string[]> {
  return statesOf((await readList(path)) as never).map(({ point }) => point);
}

async function expectWhole(path = folder): Promise<void> {
  for (const point of await listed(path))
    expect(await restored(point, { path }), point).toEqual(truth.get(point));
}

const logs = (): string[] =>
  readdirSync(folder)
    .filter((file) => file.includes(".undo-"))
    .sort();

function overwrite(file: string, offset: number, bytes: Buffer = randomBytes(8)): void {
  const contents = readFileSync(join(folder, file));
  contents.set(bytes, offset);
  writeFileSync(join(folder, file), contents);
}

function resize(name: string, sizeBytes: number): void {
  const before = vm.contents(name);
  vm.add(name, sizeBytes).write(name, 0, before.subarray(0, sizeBytes));
}

test("after each of 40 nights with resized, added and removed disks, each kept state is as the VM was", async () => {
  const random = seeded(SEED);
  const below = (limit: number): number => Math.floor(random() * limit);
  for (let number = 0; number < 40; number++) {
    const event = below(8);
    if (event === 0) resize("root", MIB + below(4096) * 512);
    if (event === 1 && !vm.disks.delete("data")) vm.add("data", (1 + below(200)) * BLOCK);
    for (const [name, { bytes }] of vm.disks)
      for (let writes = below(5); writes > 0; writes--) {
        const length = 1 + below(5 * BLOCK);
        vm.write(name, below(bytes.length / BLOCK) * BLOCK, below(4) === 0 ? Buffer.alloc(length) : length);
      }
    await night({ ...(number === 0 && { keep: "3d,3w,2m" }), isWhole: event === 2 });
    await expectWhole();
  }
  // The 40th is a Monday. The Sundays before it are the 39th and the 32nd, and January ends with the 31st.
  expect(await listed()).toEqual(["1.31", "1.32", "1.38", "1.39", "1.40"]);
  expect(await reportOn(folder)).toMatchObject({ ok: true, history: { keep: "3d,3w,2m" } });
  expect(readFileSync(join(folder, "root.raw")).equals(vm.contents("root"))).toBe(true);
}, 120_000);

test("a state takes the space of its changes, and has the VM's settings of its day", async () => {
  await night({ keep: "7d" });
  for (let block = 0; block < 256; block += 2) vm.write("root", block * BLOCK, BLOCK);
  await night({ settings: { hypervisor: "wasm", memoryBytes: 8 * MIB, config: '{"new":1}' } });
  expect(statSync(join(folder, logs()[0]!)).size).toBeLessThan(1.05 * 128 * BLOCK);
  const settingsOf = (point?: string) =>
    closing(async (later) => (await (await openFolder(folder, later, { point })).describe()).settings);
  expect(await settingsOf("1.1")).toMatchObject({ memoryBytes: 4 * MIB, config: "{}" });
  expect(await settingsOf()).toMatchObject({ memoryBytes: 8 * MIB });
});

test("a date names the last state of that local day; an unknown one gets the list", async () => {
  await nights(3);
  expect(await restored("2026-01-02")).toEqual(truth.get("1.2"));
  vi.stubEnv("TZ", "America/New_York");
  expect(await restored("2026-01-02")).toEqual(truth.get("1.3"));
  expect(await restored("2026-01-01T19:00")).toEqual(truth.get("1.2"));
  await expect(restored("2026-01-03")).rejects.toMatchObject({
    detail: { remedy: expect.stringContaining("2025-12-31 19:00:00 (1.1), 2026-01-01 19:00:00 (1.2)") },
  });
});

test("a backup without a rule keeps the folder's rule; the rule 1 makes the folder a plain one again", async () => {
  await nights(2);
  await night();
  expect(await listed()).toEqual(["1.1", "1.2", "1.3"]);
  const stored = () => JSON.parse(readFileSync(join(folder, "backup.json"), "utf8"));
  expect(stored()).not.toHaveProperty("vbds");
  await nights(1, "1");
  expect([await listed(), logs()]).toEqual([["1.4"], []]);
  expect(stored()).toHaveProperty("vbds");
});

test("a backup of the same point again adds no state", async () => {
  await nights(2);
  await vm.backUp(folder, { point: "1.2", takenAt: "2026-01-02T00:00:00.000Z" });
  expect(await listed()).toEqual(["1.1", "1.2"]);
  await expectWhole();
});

test("a changed block is kept even if its checksum stays the same", async () => {
  const [one, other] = [randomBytes(BLOCK), randomBytes(BLOCK)];
  for (const block of [one, other]) {
    block.writeUInt32LE(crc32(block.subarray(0, -4)), BLOCK - 4);
    vm.write("root", 0, block);
    await night({ keep: "2" });
  }
  expect(crc32(one)).toBe(crc32(other));
  await expectWhole();
});

test("a layer stays as long as a state needs it", async () => {
  const layer = vm.addLayer(randomBytes(BLOCK));
  await night({ keep: "2" });
  const without = { layers: [], settings: { hypervisor: "wasm", memoryBytes: 4 * MIB, config: "{}" } };
  await night(without);
  expect(
    await closing(
      async (later) => (await (await openFolder(folder, later, { point: "1.1" })).describe()).layers,
    ),
  ).toEqual([layer]);
  await night(without);
  expect(existsSync(join(folder, layer))).toBe(false);
});

test("whenever a backup is killed, each listed state is whole, and so after the next backup", async () => {
  await nights(3, "2d,2y");
  vm.write("root", 0, 8 * BLOCK);
  const copies: string[] = [];
  let [seen, isOver] = ["", false];
  const backup = night().finally(() => (isOver = true));
  for (; !isOver; await nextTurn()) {
    const now = readdirSync(folder)
      .map((file) => [file, statSync(join(folder, file), { throwIfNoEntry: false })?.mtimeMs])
      .join();
    if (now === seen) continue;
    const copy = join(top, `killed-${copies.length}`);
    if (spawnSync("cp", ["-aT", folder, copy]).status === 0) copies.push(copy);
    else rmSync(copy, { recursive: true, force: true });
    seen = now;
  }
  await backup;
  expect(await listed()).toEqual(["1.1", "1.3", "1.4"]);
  expect(copies.length).toBeGreaterThan(8);
  for (folder of copies) {
    await expectWhole();
    vm.write("root", 0, 4 * BLOCK);
    await night({ isWhole: true });
    await expectWhole();
    expect(await listed()).toContain("1.1");
    expect((await reportOn(folder)).damage).toEqual([]);
  }
}, 120_000);

test("the older states outlast an interrupted backup whose changes are lost", async () => {
  await nights(2);
  vm.write("root", 0, 4 * BLOCK);
  const root = vm.disks.get("root")!;
  vm.disks.clear();
  vm.add("first", MIB).disks.set("root", root);
  const beforeCommit = () => void execFileSync("mkdir", ["-p", join(folder, "first.raw", "x")]);
  await expect(night({ beforeCommit })).rejects.toThrow();
  for (const file of ["first.raw", "root.raw.changes", "root.raw.new"])
    rmSync(join(folder, file), { recursive: true, force: true });
  vm.write("root", 8 * BLOCK, 4 * BLOCK);
  await night();
  expect(await listed()).toEqual(["1.1", "1.2", "1.4"]);
  await expectWhole();
});

test("damage in a log names the states that it affects, and the others are restored", async () => {
  await nights(2);
  vm.write("root", BLOCK, BLOCK);
  await nights(2);
  // The log of 1.2 has the blocks 1 and 2. The log of 1.1 has its own block 1.
  overwrite(logs()[1]!, BLOCK);
  const affected = async () => (await reportOn(folder)).damage.join().match(/1\.\d(?=\))/g);
  expect(await affected()).toEqual(["1.2"]);
  expect(await restored("1.1")).toEqual(truth.get("1.1"));
  overwrite(logs()[1]!, 2 * BLOCK);
  expect(await affected()).toEqual(["1.1", "1.2"]);
  await expect(restored("1.1")).rejects.toThrow("affects the older states of 2026-01-01");
  expect(await restored("1.1", { isSalvage: true })).not.toEqual(truth.get("1.1"));
  expect(await restored("1.3")).toEqual(truth.get("1.3"));
});

test.each([
  ["deleted", (path: string) => rmSync(path)],
  ["cut short", (path: string) => truncateSync(path, BLOCK)],
  [
    "a link",
    (path: string) => execFileSync("mv", [path, join(top, "moved")]) && symlinkSync(join(top, "moved"), path),
  ],
])("a log that is %s fails its states, and no later backup", async (_, harm) => {
  await nights(4);
  harm(join(folder, logs()[1]!));
  await expect(restored("1.1")).rejects.toThrow(/affects the older states of .*\(1\.1\), .*\(1\.2\)/);
  vm.write("root", 0, BLOCK);
  expect((await night({ keep: "2d,2m" })).join()).toContain("is damaged");
  await expect(restored("1.1")).rejects.toThrow("affects");
  for (const point of ["1.4", "1.5"]) expect(await restored(point)).toEqual(truth.get(point));
});

test("a backup that mends the image mends the older states too", async () => {
  await nights(2);
  overwrite("root.raw", 100 * BLOCK);
  expect((await reportOn(folder)).damage.join()).toMatch(/root.raw is damaged, which affects .*\(1\.1\)/);
  await nights(1);
  await expectWhole();
});

test("a state is not wrong in silence if another program has put newer contents into the image", async () => {
  await nights(2);
  const newer = randomBytes(BLOCK);
  vm.write("root", 100 * BLOCK, newer);
  overwrite("root.raw", 100 * BLOCK, newer);
  await night();
  await expect(restored("1.2")).rejects.toThrow("affects");
});

test("a copy that was made with hard links keeps its files", async () => {
  await nights(3, "2d,2m");
  execFileSync("cp", ["-al", folder, join(top, "copy")]);
  const oldest = join(top, "copy", logs()[0]!);
  const before = readFileSync(oldest);
  await nights(1, "2d,2m");
  expect(readFileSync(oldest).equals(before)).toBe(true);
  await expectWhole();
});

test.skipIf(lackFor("ext4"))(
  "the states outlast a full disk and a power cut, and a shorter rule makes room",
  async () => {
    const disk = new SmallDisk("ext4");
    try {
      folder = join(disk.path, "web");
      vm.add("root", 8 * MIB);
      const rewrite = (keep: string) => {
        vm.write("root", 0, 6 * MIB);
        return night({ keep });
      };
      for (let count = 0; count < 3; count++) await rewrite("9");
      disk.cutPower();
      // The deletion of this file need not have reached the disk.
      rmSync(join(folder, "root.raw.changes"), { force: true });
      disk.fill(9 * MIB);
      await expect(rewrite("9")).rejects.toThrow("disk is full");
      expect([await listed(), logs().length]).toEqual([["1.1", "1.2", "1.3"], 2]);
      await expectWhole();
      await rewrite("2");
      expect(await listed()).toEqual(["1.3", "1.5"]);
      await expectWhole();
    } finally {
      disk.remove();
    }
  },
);
