/** Reads backup folders and export files as the manual describes them, without the program's own readers. */

import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { zstdDecompressSync } from "node:zlib";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type Contents, stampsOf, UNREADABLE } from "./contents.ts";
import { checkLayersIn } from "./layers.ts";

/** `at` is the instant that the files name. */
export type SavedFiles = { contents: Contents; at: string };

type Image = { name: string; file: string };
export type SavedState = { point: string; at: string; vbds: readonly Image[] };

/** An entry without a name only claims its file for a backup that has begun. */
type Listed = { name?: string; file: string };
type ListedState = { point?: string; takenAt?: string; vbds: Listed[] };
/** A list with `history` calls its images `disks`. */
type BackupList = Omit<ListedState, "vbds"> & {
  name: string;
  vbds?: Listed[];
  disks?: Listed[];
  history?: { states: ListedState[] };
  next?: ListedState;
};

type Piece = { vbd: number; runs: Run[]; zeroes: Run[]; isPacked?: boolean; bytes: number };
type Run = [first: number, count: number];
type Settings = { qcow2?: string[]; layers?: { sha256: string; format: string; sizeBytes: number }[] };
type Head = {
  contents?: { domain: { config: string; vbds: { name: string; sizeBytes: number }[] } };
  pieces?: Piece[];
  ending?: { atMs: number };
};

const PREAMBLE_BYTES = 72;
const TAG_BYTES = 16;

export function readImages(files: readonly { name: string; path: string }[]): Contents {
  return new Map(files.map(({ name, path }) => [name, readImage(path)]));
}

/** Returns what a guest would read from a raw file, or from a qcow2 image with all its backing files. */
export function readImage(path: string): Uint32Array {
  if (!basename(path).includes(".qcow2")) return stampsOf(readFileSync(path));
  return inScratch((folder) => {
    const flat = join(folder, "flat");
    const { status } = spawnSync("qemu-img", ["convert", "-U", "-f", "qcow2", "-O", "raw", path, flat]);
    return status === 0 ? stampsOf(readFileSync(flat)) : Uint32Array.of(UNREADABLE);
  });
}

function inScratch<T>(use: (folder: string) => T): T {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-image-"));
  try {
    return use(folder);
  } finally {
    rmSync(folder, { recursive: true });
  }
}

export function readBackup(folder: string): SavedFiles & { name: string } {
  const list = JSON.parse(readFileSync(join(folder, "backup.json"), "utf8")) as BackupList;
  const { name, takenAt, vbds = list.disks! } = list;
  if (takenAt === undefined) throw new Error("backup.json names no instant");
  return {
    contents: readImages(imagesOf(vbds).map(({ name, file }) => ({ name, path: join(folder, file) }))),
    at: takenAt,
    name,
  };
}

/** Returns the states that the text of a `backup.json` names. The images' state is the last one. */
export function statesIn(listText: string): SavedState[] {
  const list = JSON.parse(listText) as BackupList;
  const newest = list.next ?? { ...list, vbds: list.vbds ?? list.disks! };
  return [...(list.history?.states ?? []), newest].flatMap(({ point, takenAt: at, vbds }) =>
    point === undefined || at === undefined ? [] : { point, at, vbds: imagesOf(vbds) },
  );
}

function imagesOf(listed: readonly Listed[]): Image[] {
  return listed.flatMap(({ name, file }) => (name === undefined ? [] : { name, file }));
}

/** Reads an export that is not encrypted. */
export function readExport(path: string): SavedFiles {
  const file = readFileSync(path);
  const pieces: { piece: Piece; data: Buffer }[] = [];
  for (let at = PREAMBLE_BYTES; ; ) {
    const headEnd = at + 8 + file.readUInt32BE(at + 4);
    const head = JSON.parse(file.toString("utf8", at + 8, headEnd - TAG_BYTES)) as Head;
    at = headEnd;
    for (const piece of head.pieces ?? []) {
      const data = file.subarray(at, at + piece.bytes - TAG_BYTES);
      pieces.push({ piece, data: piece.isPacked ? zstdDecompressSync(data) : data });
      at += piece.bytes;
    }
    if (head.ending === undefined) continue;
    const { vbds, config } = head.contents!.domain;
    const { qcow2 = [], layers = [] } = JSON.parse(config) as Settings;
    const files = [
      ...vbds.map(({ name }) => `${name}.${qcow2.includes(name) ? "qcow2" : "raw"}`),
      ...layers.map(({ sha256, format }) => `sojourn-layer-${sha256}.${format}`),
    ];
    const images = [...vbds, ...layers].map(({ sizeBytes }) => Buffer.alloc(sizeBytes));
    for (const { piece, data } of pieces) apply(piece, data, images[piece.vbd]!);
    const contents = inScratch((folder) => {
      for (const [index, name] of files.entries()) writeFileSync(join(folder, name), images[index]!);
      checkLayersIn(folder);
      return readImages(vbds.map(({ name }, index) => ({ name, path: join(folder, files[index]!) })));
    });
    return { contents, at: new Date(head.ending.atMs).toISOString() };
  }
}

function apply({ runs, zeroes }: Piece, data: Buffer, image: Buffer): void {
  let from = 0;
  for (const [first, count] of runs)
    from += data.copy(image, first * BLOCK_SIZE_BYTES, from, from + count * BLOCK_SIZE_BYTES);
  for (const [first, count] of zeroes)
    image.fill(0, first * BLOCK_SIZE_BYTES, (first + count) * BLOCK_SIZE_BYTES);
}
