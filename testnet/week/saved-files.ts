/** Reads backup folders and export files as the manual describes them, without the program's own readers. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { zstdDecompressSync } from "node:zlib";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { type Contents, stampsOf } from "./contents.ts";

/** `at` is the instant that the files name. */
export type SavedFiles = { contents: Contents; at: string };

type BackupList = { takenAt?: string; vbds: { name: string; file: string }[] };

type Piece = { vbd: number; runs: Run[]; zeroes: Run[]; isPacked?: boolean; bytes: number };
type Run = [first: number, count: number];
type Head = {
  contents?: { domain: { vbds: { name: string; sizeBytes: number }[] } };
  pieces?: Piece[];
  ending?: { atMs: number };
};

const PREAMBLE_BYTES = 72;
const TAG_BYTES = 16;

export function readImages(files: readonly { name: string; path: string }[]): Contents {
  return new Map(files.map(({ name, path }) => [name, stampsOf(readFileSync(path))]));
}

export function readBackup(folder: string): SavedFiles {
  const { takenAt, vbds } = JSON.parse(readFileSync(join(folder, "backup.json"), "utf8")) as BackupList;
  if (takenAt === undefined) throw new Error("backup.json names no instant");
  return {
    contents: readImages(vbds.map(({ name, file }) => ({ name, path: join(folder, file) }))),
    at: takenAt,
  };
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
    const { vbds } = head.contents!.domain;
    const images = vbds.map(({ sizeBytes }) => Buffer.alloc(sizeBytes));
    for (const { piece, data } of pieces) apply(piece, data, images[piece.vbd]!);
    const contents = new Map(vbds.map(({ name }, index) => [name, stampsOf(images[index]!)]));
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
