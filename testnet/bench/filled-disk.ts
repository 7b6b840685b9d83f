/**
 * The disk of `bench -- migrate`: the guest's file system, and behind it data that does not compress. The guest never
 * touches that data. It is the same on every disk, so a copy can be compared without its original.
 */

import { createCipheriv } from "node:crypto";
import { truncate } from "node:fs/promises";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";
import { makeFileSystem } from "../hosts/qemu/guest-disk.ts";

/** `fill`: how many bytes at the disk's end have data. */
export type Filling = { diskSize: number; fill: number };

const PIECE_BYTES = 1 << 20;
const FLUSH_BYTES = 256 << 20;

/** Makes the disk. Its data is durable afterwards, and not in the page cache. */
export async function makeFilledDisk(path: string, filling: Filling): Promise<void> {
  const { diskSize, fill } = filling;
  await makeFileSystem(path, diskSize - fill);
  await truncate(path, diskSize);
  const store = FileBlockStore.open(path, { sizeBytes: diskSize });
  try {
    for (const { offset, data } of piecesOf(filling)) {
      await store.write(offset, data);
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
    for (const { offset, data } of piecesOf(filling)) {
      const found = buffer.subarray(0, data.length);
      await store.read(offset, found, "bulk");
      if (!found.equals(data)) return false;
    }
    return true;
  } finally {
    await store.close();
  }
}

function* piecesOf({ diskSize, fill }: Filling): Generator<{ offset: number; data: Buffer }> {
  const cipher = createCipheriv("aes-128-ctr", Buffer.alloc(16), Buffer.alloc(16));
  const zeroes = Buffer.alloc(PIECE_BYTES);
  for (let offset = diskSize - fill; offset < diskSize; offset += PIECE_BYTES)
    yield { offset, data: cipher.update(zeroes.subarray(0, diskSize - offset)) };
}
