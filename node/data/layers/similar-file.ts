/**
 * Lets a layer travel as its difference from a file that the receiver has. After an external snapshot, the new layer is
 * nearly the receiver's copy of the disk. The layer's SHA-256 still checks the result.
 */

import { hash } from "node:crypto";
import type { FileHandle } from "node:fs/promises";
import { isZero } from "../../../storage/blocks/digests.ts";

export const CHUNK_BYTES = 64 << 10;
export const DIGEST_BYTES = 16;
/** One `compare` covers at most this many chunks. */
export const CHUNKS_MAX = 1024;

export type Chunk = { offset: number; length: number };

/** Returns the chunks that a `compare` from `offset` covers. */
export function chunksFrom(offset: number, layerBytes: number): Chunk[] {
  const chunks: Chunk[] = [];
  for (let at = offset; at < layerBytes && chunks.length < CHUNKS_MAX; at += CHUNK_BYTES)
    chunks.push({ offset: at, length: Math.min(CHUNK_BYTES, layerBytes - at) });
  return chunks;
}

/** Bytes after the file's end read as zeroes. */
export async function readChunk(file: FileHandle, { offset, length }: Chunk): Promise<Buffer> {
  return (await file.read(Buffer.alloc(length), { position: offset })).buffer;
}

export async function chunkDigests(file: FileHandle, chunks: readonly Chunk[]): Promise<Buffer[]> {
  const digests: Buffer[] = [];
  for (const chunk of chunks) {
    const bytes = await readChunk(file, chunk);
    digests.push(
      isZero(bytes) ? Buffer.alloc(DIGEST_BYTES) : hash("sha256", bytes, "buffer").subarray(0, DIGEST_BYTES),
    );
  }
  return digests;
}
