/** Finds the files that Sojourn stores, and damages them as a failing disk does. */

import {
  chmodSync,
  closeSync,
  existsSync,
  openSync,
  readdirSync,
  readFileSync,
  statSync,
  truncateSync,
} from "node:fs";
import { createRequire } from "node:module";
import { basename, join } from "node:path";
import { SET_ASIDE_PREFIX } from "../../../node/data/domains/copies/undo-files.ts";
import { formatOfLayerName } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { Dice } from "./dice.ts";

/** A bit is flipped, a block reads as zeroes, or the file loses its end. */
export const WAYS = ["flip", "zero", "cut"] as const;
export type Way = (typeof WAYS)[number];

export type FileKind = "image" | "point" | "sums" | "layer" | "list" | "set-aside" | "replaced" | "export";
export type StoredFile = { path: string; kind: FileKind };

export type Damage = StoredFile & {
  says: string;
  block: number;
  /** Whether the file still has the wrong bytes. */
  isThere(): boolean;
};

const PROT_READ_WRITE = 3;
const MAP_SHARED = 1;

const koffi = createRequire(import.meta.url)("koffi") as typeof import("koffi");
const libc = koffi.load("libc.so.6");
const mmap = libc.func(
  "intptr_t mmap(void *at, size_t length, int access, int flags, int fd, int64_t offset)",
);
const munmap = libc.func("int munmap(intptr_t at, size_t length)");
const readMemory = libc.func("void *memcpy(void *to, intptr_t from, size_t length)");
const writeMemory = libc.func("void *memcpy(intptr_t to, const void *from, size_t length)");

/** Lists the files below `folder` that hold data. */
export function storedFiles(folder: string): StoredFile[] {
  if (!existsSync(folder)) return [];
  return readdirSync(folder, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .map((entry) => join(entry.parentPath, entry.name))
    .toSorted()
    .flatMap((path) => {
      const kind = kindOf(path);
      return kind !== undefined && readFileSync(path).some(Boolean) ? [{ path, kind }] : [];
    });
}

function kindOf(path: string): FileKind | undefined {
  const name = basename(path);
  if (formatOfLayerName(name) !== undefined) return "layer";
  if (name.endsWith(".sums")) return "sums";
  if (name.endsWith(".sojourn")) return "export";
  if (name.startsWith("backup.json")) return "list";
  if (name.includes(".undo-") && !name.startsWith("~")) return "point";
  if (!/\.(raw|qcow2)$/.test(name)) return undefined;
  return path.includes(`/${SET_ASIDE_PREFIX}`)
    ? "set-aside"
    : path.includes("/replaced/")
      ? "replaced"
      : "image";
}

/** Damages a block that holds data, and that `isMeant` accepts. Returns undefined if there is none. */
export function damage(
  file: StoredFile,
  { way, dice, isMeant }: { way: Way; dice: Dice; isMeant?: (block: number) => boolean },
): Damage | undefined {
  const { path } = file;
  const before = readFileSync(path);
  const blocks = Array.from(
    { length: Math.ceil(before.length / BLOCK_SIZE_BYTES) },
    (_, block) => block,
  ).filter((block) => blockOf(before, block).some(Boolean) && (isMeant?.(block) ?? true));
  if (blocks.length === 0) return undefined;
  const block = dice.pick(blocks);
  const wrong = way === "cut" ? Buffer.alloc(0) : blockOf(before, block);
  if (way === "flip") wrong[dice.below(wrong.findLastIndex(Boolean) + 1)]! ^= 1 << dice.below(8);
  else wrong.fill(0);
  // A layer is read-only.
  const { mode } = statSync(path);
  const isLocked = process.getuid?.() !== 0 && (mode & 0o200) === 0;
  if (isLocked) chmodSync(path, 0o600);
  if (way === "cut") truncateSync(path, block * BLOCK_SIZE_BYTES);
  else writeSilently(path, block * BLOCK_SIZE_BYTES, wrong);
  if (isLocked) chmodSync(path, mode);
  return {
    ...file,
    block,
    says: `${way} at block ${block} of ${path}`,
    isThere: () => existsSync(path) && blockOf(readFileSync(path), block).equals(wrong),
  };
}

function blockOf(file: Buffer, block: number): Buffer {
  return file.subarray(block * BLOCK_SIZE_BYTES, (block + 1) * BLOCK_SIZE_BYTES);
}

/** On a tmpfs, a write to a mapped page that was read before changes none of the file's times. */
export function writeSilently(path: string, offset: number, bytes: Buffer): void {
  const fd = openSync(path, "r+");
  const { size } = statSync(path);
  const address = Number(mmap(null, size, PROT_READ_WRITE, MAP_SHARED, fd, 0));
  closeSync(fd);
  if (address === -1) throw new Error(`${path} cannot be mapped`);
  readMemory(Buffer.alloc(bytes.length), address + offset, bytes.length);
  writeMemory(address + offset, bytes, bytes.length);
  munmap(address, size);
}
