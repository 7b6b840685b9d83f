import { execFileSync } from "node:child_process";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { type HostPaths, hostPaths, makeDomainFolder } from "../../../../../node/config/host-paths.ts";
import type { VbdRequest } from "../../../../../node/contract/api.ts";
import { newVbds, qcow2Among } from "../../../../../node/data/domains/changes/new-vbd.ts";
import { sparingConfig } from "../../../../../node/data/domains/changes/sparing-config.ts";
import { WasmHypervisor } from "../../../../../node/test-guest/wasm-hypervisor.ts";
import type { VbdRecord } from "../../../../../storage/metadata/records.ts";
import { isInstalled } from "../../../../../testnet/harness/is-installed.ts";

const DOMAIN = "3f2a";
let paths: HostPaths;
let notes: string[];

beforeEach(() => {
  notes = [];
  paths = hostPaths(mkdtempSync(join(tmpdir(), "sojourn-new-vbd-")));
  makeDomainFolder(paths, DOMAIN);
});
afterEach(() => rmSync(paths.dataDir, { recursive: true }));

function make(...vbds: VbdRequest[]): Promise<VbdRecord[]> {
  const note = (text: string): void => void notes.push(text);
  return newVbds(vbds, { domain: DOMAIN, paths, mayBeOpen: false, note });
}

test("a pipe, and a path that means another file in the daemon, are refused before anything opens them", async () => {
  const pipe = join(paths.dataDir, "pipe");
  execFileSync("mkfifo", [pipe]);
  const vm = { hypervisor: new WasmHypervisor({ runDir: paths.runDir }), config: "{}" };
  for (const [file, reason] of [
    [pipe, "it is a pipe"],
    ["/dev/fd/3", "another file in each process"],
    ["disk.raw", "absolute"],
  ] as const)
    for (const request of [{ path: file }, { image: file }])
      await expect(qcow2Among([{ name: "root", ...request }], vm)).rejects.toThrow(reason);
});

test("a test guest writes to the copy of an image only if that is allowed", () => {
  const vbds = [
    { name: "root", image: "/a.raw" },
    { name: "data", image: "/b.raw", overwrite: true },
    { name: "new", sizeBytes: 4096 },
  ];
  const hypervisor = new WasmHypervisor({ runDir: paths.runDir });
  const config = sparingConfig({ vbds, config: "{}" }, { hypervisor, note: (text) => notes.push(text) });
  expect(JSON.parse(config).imageVbds).toEqual(["root"]);
  expect(notes).toEqual([expect.stringContaining("a copy of /a.raw")]);
});

test("an image is extended to the size of the new vbd, and never cut", async () => {
  const image = join(paths.dataDir, "image.raw");
  writeFileSync(image, Buffer.alloc(8192, 7));
  const [vbd] = await make({ name: "root", image, sizeBytes: 1 << 20 });
  expect(vbd!.sizeBytes).toBe(1 << 20);
  expect(readFileSync(vbd!.path)).toEqual(
    Buffer.concat([Buffer.alloc(8192, 7), Buffer.alloc((1 << 20) - 8192)]),
  );
  const smaller = make({ name: "data", image, sizeBytes: 4096 });
  await expect(smaller).rejects.toMatchObject({ code: "USAGE", message: expect.stringContaining("8192") });
  expect(existsSync(paths.vbdFile(DOMAIN, "data"))).toBe(false);
});

test.skipIf(!isInstalled("qemu-img"))(
  "a vbd that was made from a qcow2 image has a description of that image",
  async () => {
    const image = join(paths.dataDir, "web.qcow2");
    execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", image, "1M"]);
    execFileSync("qemu-img", ["snapshot", "-c", "before", image]);
    const [vbd] = await make({ name: "root", image, flatten: true });
    expect(vbd!.origin).toBe(`${image}, a qcow2 image of 1MiB, with 1 snapshot in it`);
  },
);

test("a new vbd's size is rounded up to whole blocks, and the user is told", async () => {
  const image = join(paths.dataDir, "image.raw");
  writeFileSync(image, Buffer.alloc(10_001, 7));
  const made = await make({ name: "root", sizeBytes: 500_000_001 }, { name: "data", image });
  expect(made.map(({ sizeBytes }) => sizeBytes)).toEqual([500_002_816, 12_288]);
  expect(readFileSync(made[1]!.path)).toEqual(Buffer.concat([Buffer.alloc(10_001, 7), Buffer.alloc(2_287)]));
  expect(notes).toEqual([
    "disk root has 500002816 bytes, not 500000001: its size is rounded to whole blocks of 4KiB",
    "disk data has 12288 bytes, not 10001: its size is rounded to whole blocks of 4KiB",
  ]);
  await expect(make({ name: "none", sizeBytes: 512 })).rejects.toMatchObject({ code: "USAGE" });
});

test("an image of whole sectors keeps its size, on which its partition table may depend", async () => {
  const image = join(paths.dataDir, "image.raw");
  writeFileSync(image, Buffer.alloc(4096 + 512, 7));
  expect((await make({ name: "root", image }))[0]!.sizeBytes).toBe(4096 + 512);
  expect(notes).toEqual([]);
});

test.each([
  [0, "is empty", "truncate -s 10G"],
  [512, "512 bytes, too few", "truncate -s 10G"],
  [1_000_001, "1000001 bytes", "truncate -s 1000448"],
])(
  "a file of %i bytes is refused as a disk, and the command in the remedy makes it usable",
  async (sizeBytes, reason, line) => {
    const path = join(paths.dataDir, "it's a disk.img");
    writeFileSync(path, Buffer.alloc(sizeBytes, 7));
    const refused = make({ name: "root", path });
    await expect(refused).rejects.toMatchObject({
      code: "FILE_UNUSABLE",
      message: expect.stringContaining(reason),
      remedy: expect.stringContaining(line),
    });
    const { remedy } = (await refused.catch((error: unknown) => error)) as { remedy: string };
    execFileSync("sh", ["-c", /`(.*)`/.exec(remedy)![1]!.replace("10G", "1M")]);
    const [vbd] = await make({ name: "root", path });
    expect(readFileSync(vbd!.path).subarray(0, sizeBytes)).toEqual(Buffer.alloc(sizeBytes, 7));
  },
);

test("two vbds of a domain cannot be the same file, even under different names", async () => {
  const [path, link] = [join(paths.dataDir, "disk.img"), join(paths.dataDir, "link.img")];
  writeFileSync(path, Buffer.alloc(4096));
  symlinkSync(path, link);
  await expect(make({ name: "d", path }, { name: "e", path: link })).rejects.toMatchObject({
    code: "USAGE",
    message: `disks d and e would both be ${link}`,
  });
});

/** A file system in memory. Many other file systems do not allow files as large as these. */
const SHM = "/dev/shm";

test.skipIf(!existsSync(SHM))("a file that is larger than a vbd can be is refused", async () => {
  const folder = mkdtempSync(join(SHM, "sojourn-new-vbd-"));
  const path = join(folder, "huge.img");
  writeFileSync(path, "");
  truncateSync(path, 17 * 2 ** 40);
  try {
    await expect(make({ name: "root", path })).rejects.toMatchObject({
      code: "USAGE",
      message: `${path} has 17TiB: a disk has at most 16TiB`,
    });
  } finally {
    rmSync(folder, { recursive: true });
  }
});

test.for([
  { what: "a device", part: "" },
  { what: "a device with a partition", part: "p1" },
])(
  "$what that this host has mounted is refused as a vbd, and the message names the place",
  async ({ part }, { skip }) => {
    const sizeBytes = 8 << 20;
    const file = join(paths.dataDir, "disk.img");
    writeFileSync(file, "");
    truncateSync(file, sizeBytes);
    const place = join(paths.dataDir, "mounted");
    mkdirSync(place);
    let device = "";
    try {
      device = execFileSync("losetup", ["--find", "--show", file], { stdio: "pipe" }).toString().trim();
      if (part !== "") execFileSync("addpart", [device, "1", "2048", `${sizeBytes / 512 - 2048}`]);
      execFileSync("mke2fs", ["-q", "-F", `${device}${part}`], { stdio: "pipe" });
      execFileSync("mount", [`${device}${part}`, place], { stdio: "pipe" });
    } catch {
      if (device !== "") execFileSync("losetup", ["--detach", device]);
      return skip("no loop devices with partitions, or no right to mount them");
    }
    try {
      await expect(make({ name: "root", path: device })).rejects.toMatchObject({
        code: "VBD_BUSY",
        message: expect.stringMatching(new RegExp(`this host.*${part}, which has it mounted at ${place}$`)),
      });
    } finally {
      execFileSync("umount", [place]);
    }
    expect((await make({ name: "root", path: device }))[0]?.path).toBe(device);
    if (part !== "") execFileSync("delpart", [device, "1"]);
    execFileSync("losetup", ["--detach", device]);
  },
);
