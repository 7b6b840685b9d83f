/**
 * The disk of `bench -- migrate`: the guest's file system, and behind it data that the guest never writes.
 * That data is the same on every disk, so a copy can be compared without its original.
 */

import { createCipheriv } from "node:crypto";
import { createReadStream } from "node:fs";
import { truncate } from "node:fs/promises";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";
import { makeFileSystem } from "../hosts/qemu/guest-disk.ts";

/** `fill`: how many bytes at the disk's end have data. They are those of the file `content`, or else do not compress. */
export type Filling = { diskSize: number; fill: number; content?: string | undefined };

const PIECE_BYTES = 1 << 20;
const ZEROES = Buffer.alloc(PIECE_BYTES);
const FLUSH_BYTES = 256 << 20;

/** Makes the disk. Its data is durable afterwards, and not in the page cache. */
export async function makeFilledDisk(path: string, filling: Filling): Promise<void> {
  const { diskSize, fill } = filling;
  await makeFileSystem(path, diskSize - fill);
  await truncate(path, diskSize);
  const store = FileBlockStore.open(path, { sizeBytes: diskSize });
  try {
    for await (const { offset, data } of piecesOf(filling)) {
      if (!data.equals(ZEROES)) await store.write(offset, data);
      const end = offset + data.length;
      if (end < diskSize && end % FLUSH_BYTES >= PIECE_BYTES) continue;
      await store.flush();
      await store.dropCached([{ offset: 0, length: diskSize }]);
    }
  } finally {
    await store.close();
  }
}

/** Compares every byte of the data that `makeFilledDisk` has written. */
export async function hasFill(path: string, filling: Filling): Promise<boolean> {
  const store = FileBlockStore.open(path, { sizeBytes: filling.diskSize, readOnly: true });
  const buffer = Buffer.alloc(PIECE_BYTES);
  try {
    for await (const { offset, data } of piecesOf(filling)) {
      const found = buffer.subarray(0, data.length);
      await store.read(offset, found, "bulk");
      if (!found.equals(data)) return false;
    }
    return true;
  } finally {
    await store.close();
  }
}

async function* piecesOf({
  diskSize,
  fill,
  content,
}: Filling): AsyncGenerator<{ offset: number; data: Buffer }> {
  let offset = diskSize - fill;
  const pieces =
    content === undefined ? randomPieces(fill) : createReadStream(content, { highWaterMark: PIECE_BYTES });
  for await (const data of pieces) {
    yield { offset, data };
    offset += data.length;
  }
}

function* randomPieces(sizeBytes: number): Generator<Buffer> {
  const cipher = createCipheriv("aes-128-ctr", Buffer.alloc(16), Buffer.alloc(16));
  for (let left = sizeBytes; left > 0; left -= PIECE_BYTES) yield cipher.update(ZEROES.subarray(0, left));
}
