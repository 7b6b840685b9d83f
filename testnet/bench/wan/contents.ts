/** Disks with different contents for `bench -- wan`: text, an operating system, and random data. */

import { randomBytes } from "node:crypto";
import { createReadStream, createWriteStream } from "node:fs";
import { copyFile, mkdir, mkdtemp, readdir, rm, stat } from "node:fs/promises";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import { makeFileSystem } from "../../hosts/qemu/guest-disk.ts";

export const CONTENTS = ["text", "image", "random"] as const;
export type Content = (typeof CONTENTS)[number];

const CHUNK_BYTES = 1 << 20;
const SYSTEM = "/usr";
const TEXT = /\.(?:md|txt|html|js|ts|py|h|json)$/;
/**
 * Take every seventh file first, and the files between them in later rounds. So even a small disk gets files from
 * many folders.
 */
const STRIDE = 7;

/** Creates a disk image of about `sizeBytes` at `path`. */
export async function makeContent(content: Content, path: string, sizeBytes: number): Promise<void> {
  if (content === "image") return makeSystem(path, sizeBytes);
  const source = content === "text" ? textOf(sizeBytes) : randomOf(sizeBytes);
  await pipeline(source, createWriteStream(path));
}

async function* randomOf(sizeBytes: number): AsyncGenerator<Buffer> {
  for (let left = sizeBytes; left > 0; left -= CHUNK_BYTES) yield randomBytes(Math.min(left, CHUNK_BYTES));
}

async function* textOf(sizeBytes: number): AsyncGenerator<Buffer> {
  let left = sizeBytes;
  for await (const path of filesOf(SYSTEM)) {
    if (!TEXT.test(path)) continue;
    for await (const chunk of createReadStream(path) as AsyncIterable<Buffer>) {
      yield chunk.subarray(0, left);
      left -= Math.min(left, chunk.length);
      if (left === 0) return;
    }
  }
}

/** Creates an ext4 file system with files from this machine's own operating system. */
async function makeSystem(path: string, sizeBytes: number): Promise<void> {
  const folder = await mkdtemp(`${path}-files-`);
  try {
    // Leave some space for the file system's own data.
    let left = sizeBytes * 0.85;
    let count = 0;
    for await (const file of filesOf(SYSTEM)) {
      const { size } = await stat(file).catch(() => ({ size: Number.POSITIVE_INFINITY }));
      if (size > left) continue;
      left -= size + 4096;
      const into = join(folder, `${Math.floor(count / 1000)}`);
      if (count % 1000 === 0) await mkdir(into);
      await copyFile(file, join(into, `${count++}`));
      if (left < CHUNK_BYTES) break;
    }
    await makeFileSystem(path, sizeBytes, { folder });
  } finally {
    await rm(folder, { recursive: true, force: true });
  }
}

/** Returns all files below `folder`. Their order mixes the folders, and is the same each time. */
async function* filesOf(folder: string): AsyncGenerator<string> {
  const all: string[] = [];
  const entries = await readdir(folder, { recursive: true, withFileTypes: true });
  for (const entry of entries) if (entry.isFile()) all.push(join(entry.parentPath, entry.name));
  all.sort();
  for (let first = 0; first < STRIDE; first++) {
    for (let index = first; index < all.length; index += STRIDE) yield all[index]!;
  }
}
