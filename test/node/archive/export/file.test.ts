/** Tests an export file: what comes back of it after interruptions, damage, and a wrong passphrase. */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import {
  chownSync,
  linkSync,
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
import { crc32 } from "node:zlib";
import { afterEach, beforeEach, expect, test } from "vitest";
import { FileReader } from "../../../../node/archive/export/file-reader.ts";
import { FileWriter, type WriterOptions } from "../../../../node/archive/export/file-writer.ts";
import { type Contents, PIECES_MAX, type Piece } from "../../../../node/formats/export/format.ts";

const BLOCKS = 3 * PIECES_MAX;
/** The last block is short. */
const vbds = [{ name: "root", sizeBytes: BLOCKS * 4096 - 512 }];
const domain = { id: "d1", name: "secret-web", hypervisor: "wasm", memoryBytes: 1, config: "{}", vbds };
const contents: Contents = { cluster: "c1", source: "a1", sourceName: "alpha", generation: 2, domain };
const ending = { number: 1, atMs: 1_700_000_000_000, isFrozen: false, dataBytes: 1 };
const pieces = Array.from({ length: BLOCKS }, (_, start): Piece => {
  const data = start % 2 === 0 ? randomBytes(4096) : Buffer.alloc(start === BLOCKS - 1 ? 3584 : 4096, start);
  return { vbd: 0, runs: [{ start, count: 1 }], zeroes: [], data };
});
const ALL = [...pieces.keys()];

let folder: string;
let path: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sj-seeding-"));
  path = join(folder, "web");
});
afterEach(() => rmSync(folder, { recursive: true }));

/** Writes the pieces that the file lacks. Returns how many it had. */
async function write(options: Partial<WriterOptions> = {}, what = contents): Promise<number> {
  const writer = await FileWriter.open(path, {
    isEncrypted: false,
    passphrase: async () => "s\u00e9same",
    ...options,
  });
  try {
    await writer.begin(what);
    let had = 0;
    for (let kept = await writer.kept(); kept; kept = await writer.kept()) had += kept.length;
    await Promise.all(pieces.slice(had).map((piece) => writer.append(piece, 0)));
    await writer.finish(what, ending);
    return had;
  } finally {
    await writer.close();
  }
}

/** Returns the blocks that the file hands out, each of which must be right. */
async function read({
  isSalvage = false,
  passphrase = "",
} = {}): Promise<{ blocks: number[]; isIntact: boolean }> {
  const reader = await FileReader.open(path, { isSalvage, passphrase: async () => passphrase });
  const blocks: number[] = [];
  try {
    for (;;) {
      const next = await reader.next();
      if ("isIntact" in next) return { blocks, ...next };
      for (const [index, { runs }] of next.entries()) {
        const data = await reader.data(index);
        if (data === undefined) continue;
        expect(Buffer.compare(data, pieces[runs[0]!.start]!.data)).toBe(0);
        blocks.push(runs[0]!.start);
      }
    }
  } finally {
    await reader.close();
  }
}

function flipped(bytes: Buffer, at: number): Buffer {
  const copy = Buffer.from(bytes);
  copy[at]! ^= 1;
  return copy;
}

test("a file gives back what was written, is private, and is never overwritten", async () => {
  await write();
  expect(await read()).toEqual({ blocks: ALL, isIntact: true });
  expect(statSync(path).mode & 0o777).toBe(0o600);
  expect(statSync(path).size).toBeLessThan(BLOCKS * 4096 * 0.6);
  const before = readFileSync(path);
  await expect(write()).rejects.toThrow(/complete export of secret-web/);
  expect(readFileSync(path).equals(before)).toBe(true);
  writeFileSync(path, "my thesis");
  await expect(write()).rejects.toThrow(/not written by `sojourn export`/);
  expect(readFileSync(path, "utf8")).toBe("my thesis");
});

test("a changed bit in any part of the file is noticed, and a salvage loses at most one record", async () => {
  await write();
  const whole = readFileSync(path);
  const places = [...Array(27).keys()].flatMap((at) => [at * 3, whole.length - 1 - at * 13]);
  for (let at = 80; at < whole.length; at += 2503) places.push(at);
  const firstBlocks = whole.indexOf("SJRC", 80);
  for (const at of places) {
    writeFileSync(path, flipped(whole, at));
    await expect(read(), `byte ${at}`).rejects.toMatchObject({ code: "COURIER_FILE" });
    if (at < firstBlocks) continue;
    const { blocks, isIntact } = await read({ isSalvage: true });
    expect([isIntact, blocks.length >= BLOCKS - PIECES_MAX], `byte ${at}`).toEqual([false, true]);
  }
});

test("a file that is cut anywhere, or whose end is torn, is refused by the import and continued by the export", async () => {
  await write();
  const whole = readFileSync(path);
  const had = new Set<number>();
  for (let size = whole.length - 1; size > 400; size -= 9973) {
    // After a loss of power a file may be longer than its data.
    writeFileSync(
      path,
      Buffer.concat([whole.subarray(0, size - 1)], size % 2 === 0 ? size : whole.length + 9),
    );
    await expect(read()).rejects.toThrow(/its end is missing/);
    had.add(await write());
    expect(await read()).toEqual({ blocks: ALL, isIntact: true });
  }
  expect(had).toEqual(new Set([0, 1, 2, 3].map((records) => records * PIECES_MAX)));
});

test("the file of another domain, or of other disks, is not continued", async () => {
  await write();
  truncateSync(path, 50_000);
  await expect(write({}, { ...contents, domain: { ...domain, id: "d2" } })).rejects.toThrow(/another VM/);
  const larger = { ...domain, vbds: [{ name: "root", sizeBytes: 1 << 30 }] };
  await expect(write({}, { ...contents, domain: larger })).rejects.toThrow(/other disks or disk sizes/);
  await expect(write({ isEncrypted: true })).rejects.toThrow(/begun without a passphrase/);
  expect(statSync(path).size).toBe(50_000);
});

test("an encrypted file shows neither data nor names, needs its passphrase, and notices changes", async () => {
  await write({ isEncrypted: true });
  truncateSync(path, 80_000);
  await expect(write({ passphrase: async () => "sesame" })).rejects.toThrow(/passphrase is wrong/);
  expect(await write()).toBe(2 * PIECES_MAX);
  const whole = readFileSync(path);
  for (const plain of [
    "secret-web",
    "alpha",
    pieces[0]!.data.subarray(0, 16),
    pieces[46]!.data.subarray(0, 16),
  ])
    expect(whole.includes(Buffer.from(plain))).toBe(false);
  expect(await read({ passphrase: "se\u0301same" })).toEqual({ blocks: ALL, isIntact: true });
  writeFileSync(path, flipped(whole, 20_000));
  await expect(read({ passphrase: "s\u00e9same" })).rejects.toThrow(/damaged/);
});

test("parts are one file: a missing one is named, they can be joined, and those of two attempts do not mix", async () => {
  writeFileSync(`${path}.part2`, "mine");
  await expect(write()).rejects.toThrow(/web\.part2 cannot be used: another file of this name/);
  expect(readdirSync(folder)).toEqual(["web.part2"]);
  rmSync(`${path}.part2`);
  await write({ partBytesMax: 40_000 });
  const parts = readdirSync(folder).map((name) => readFileSync(join(folder, name)));
  expect(parts.map(({ length }) => length)).toEqual([40_000, 40_000, expect.any(Number)]);
  expect(await read()).toEqual({ blocks: ALL, isIntact: true });
  rmSync(`${path}.part2`);
  await expect(read()).rejects.toThrow(/web\.part2 is missing/);
  rmSync(`${path}.part3`);
  const whole = Buffer.concat(parts);
  writeFileSync(path, whole);
  expect(await read()).toEqual({ blocks: ALL, isIntact: true });

  const third = whole.lastIndexOf("SJRC", whole.lastIndexOf("SJRC") - 1);
  truncateSync(path, third);
  const { data } = pieces[46]!;
  pieces[46]!.data = randomBytes(4096);
  await write();
  pieces[46]!.data = data;
  const end = readFileSync(path).subarray(whole.lastIndexOf("SJRC"));
  writeFileSync(path, Buffer.concat([whole.subarray(0, whole.lastIndexOf("SJRC")), end]));
  await expect(read()).rejects.toThrow(/from different exports/);
});

test("a new part begins where the file system takes no larger file", () => {
  const module = join(import.meta.dirname, "../../../../node/archive/export/parted-file.ts");
  const script = `const file = await (await import(${JSON.stringify(module)})).PartedFile.create(process.argv[1]);
    await file.append(Buffer.alloc(25000, 7)); await file.close();`;
  const limited = [
    "-c",
    'ulimit -f 10; exec "$@"',
    "bash",
    process.execPath,
    "--input-type=module",
    "-e",
    script,
    path,
  ];
  execFileSync("bash", limited, { env: { PATH: process.env.PATH }, stdio: "ignore" });
  expect(readdirSync(folder).map((name) => statSync(join(folder, name)).size)).toEqual([10240, 10240, 4520]);
});

test("an export leaves room on a file system that guests write to, and only there", async () => {
  const { dev } = statSync(folder);
  const begin = async (device: number): Promise<void> => {
    const writer = await FileWriter.open(path, { isEncrypted: false, passphrase: async () => "" });
    await writer.begin(contents, [{ device, freeBytesMin: 2 ** 60 }]).finally(() => writer.close());
  };
  await expect(begin(dev)).rejects.toThrow(/would fill the file system/);
  expect(readdirSync(folder)).toEqual([]);
  await begin(dev + 1);
  expect(readdirSync(folder)).toEqual(["web"]);
});

test("a file of a later version, a folder, a device and a missing folder are refused with their cause", async () => {
  await write();
  const later = readFileSync(path);
  later.writeUInt16BE(3, 16);
  later.writeUInt32BE(crc32(later.subarray(0, 68)), 68);
  writeFileSync(path, later);
  await expect(read()).rejects.toThrow(/version 3 of the format/);
  path = folder;
  await expect(write()).rejects.toThrow(/is a folder/);
  path = join(folder, "pipe");
  execFileSync("mkfifo", [path]);
  await expect(read()).rejects.toThrow(/a device or a pipe/);
  path = join(folder, "usb", "web");
  await expect(write()).rejects.toThrow(/its folder does not exist/);
});

test("an export writes through no link, and fills no file of another user", async () => {
  const other = join(folder, "other");
  writeFileSync(other, "", { mode: 0o644 });
  symlinkSync(other, path);
  await expect(write()).rejects.toThrow("symbolic link");
  rmSync(path);
  linkSync(other, path);
  await expect(write()).rejects.toThrow("hard link");
  rmSync(other);
  if (process.geteuid?.() === 0) {
    chownSync(path, 12345, 12345);
    await expect(write()).rejects.toThrow("another user");
    chownSync(path, 0, 0);
  }
  expect([readdirSync(folder), statSync(path).size]).toEqual([["web"], 0]);
  await write();
  expect(statSync(path).mode & 0o777).toBe(0o600);
});

test("a plain file is refused where an encrypted one is expected", async () => {
  await write();
  const options = { isSalvage: false, passphrase: async () => "", mustBeEncrypted: true };
  await expect(FileReader.open(path, options)).rejects.toThrow("it is not encrypted");
});
