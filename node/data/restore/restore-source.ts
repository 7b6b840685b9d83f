/**
 * The disks that a restore reads, wherever they are. They are read in pieces of 1 MiB. The reader may send digests of
 * the data that it has already, and then gets only the chunks that differ.
 */

import { z } from "zod";
import { LAYERS_MAX } from "../../../protocol/layers.ts";
import { DIGEST_SIZE_BYTES, VBD_SIZE_BYTES_MAX, VBDS_MAX } from "../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { pieceDigests } from "../../../storage/blocks/hashing.ts";
import { contentsOf, dataPieces } from "../../formats/backup/image-blocks.ts";
import type { RestoredState } from "../../ipc/restore-side.ts";

export const PIECE_BYTES = 1 << 20;
/** One call of `pieces` covers this many pieces. */
export const WINDOW_PIECES = 4096;
const CHUNK_BYTES = 16 << 10;
const CHUNK = { zero: 0, same: 1, data: 2 } as const;

export type RestoreSource = {
  describe(): Promise<RestoredState>;
  /** Returns the numbers of the pieces that may have data, among `WINDOW_PIECES` from `first` on. */
  pieces(vbd: number, first: number): Promise<number[]>;
  /** Returns one byte for each chunk of the piece, then the chunks with data. `unpackPiece` reads that. */
  read(vbd: number, piece: number, digests?: Uint8Array): Promise<Uint8Array>;
  /** Returns up to `PIECE_BYTES` of a layer that `describe` has named. Only a backup folder has layers. */
  readLayer?(name: string, offset: number): Promise<Uint8Array>;
  /** Rejects if another program has changed the disks while they were read. */
  confirm(): Promise<void>;
};

/** A description comes from a file or from another host, so it is checked. */
export const DescribedState: z.ZodType<RestoredState> = z.object({
  domain: z.string().min(1).max(256),
  name: z.string().min(1).max(256),
  point: z.string().max(256),
  atMs: z.number().min(0).max(8e15),
  generation: z.int().exactOptional(),
  settings: z.object({
    hypervisor: z.string().max(64),
    memoryBytes: z.int().min(0),
    config: z.string().max(1 << 20),
  }),
  vbds: z
    .array(
      z.object({
        name: z.string(),
        format: z.enum(["raw", "qcow2"]),
        sizeBytes: z.int().min(BLOCK_SIZE_BYTES).max(VBD_SIZE_BYTES_MAX),
        isPadded: z.boolean(),
        isLeftOut: z.literal(true).exactOptional(),
      }),
    )
    .max(VBDS_MAX),
  layers: z.array(z.string()).max(LAYERS_MAX).exactOptional(),
  notes: z.array(z.string()),
});

export function rangeOfPiece(piece: number, sizeBytes: number): ByteRange {
  return { offset: piece * PIECE_BYTES, length: Math.min(PIECE_BYTES, sizeBytes - piece * PIECE_BYTES) };
}

/** Returns the numbers of the store's pieces that may have data, among `WINDOW_PIECES` from `first` on. */
export async function piecesWithData(store: BlockStore, first: number): Promise<number[]> {
  const offset = first * PIECE_BYTES;
  const window = { offset, length: Math.min(WINDOW_PIECES * PIECE_BYTES, store.sizeBytes - offset) };
  const pieces = new Set<number>();
  for await (const { offset, length } of dataPieces(store, window))
    for (let piece = Math.floor(offset / PIECE_BYTES); piece * PIECE_BYTES < offset + length; piece++)
      pieces.add(piece);
  return [...pieces];
}

/** Makes a source of open stores, one for each disk of `state`. */
export function sourceOf(
  state: RestoredState,
  { stores, confirm }: { stores: readonly BlockStore[]; confirm(): Promise<void> },
): RestoreSource {
  return {
    describe: async () => state,
    pieces: (vbd, first) => piecesWithData(stores[vbd]!, first),
    read: async (vbd, piece, digests) => {
      const store = stores[vbd]!;
      const contents = await contentsOf(store, rangeOfPiece(piece, store.sizeBytes));
      const isCompared = digests !== undefined && !isZero(contents);
      const own = isCompared ? await digestsOfPiece(contents, store.sizeBytes) : undefined;
      const chunks = chunksOf(contents);
      const kinds = chunks.map((chunk, index) => {
        if (isZero(chunk)) return CHUNK.zero;
        if (digests === undefined || own === undefined) return CHUNK.data;
        return Buffer.compare(digestAt(digests, index), digestAt(own, index)) === 0 ? CHUNK.same : CHUNK.data;
      });
      return Buffer.concat([Buffer.from(kinds), ...chunks.filter((_, index) => kinds[index] === CHUNK.data)]);
    },
    confirm,
  };
}

export function digestsOfPiece(contents: Uint8Array, diskBytes: number): Promise<Uint8Array> {
  return pieceDigests(contents, { unitBytes: CHUNK_BYTES, fileBytes: diskBytes });
}

function digestAt(digests: Uint8Array, chunk: number): Uint8Array {
  return digests.subarray(chunk * DIGEST_SIZE_BYTES, (chunk + 1) * DIGEST_SIZE_BYTES);
}

/** Returns the contents of a piece from the result of `read`. `known`: the data whose digests `read` has got. */
export function unpackPiece(packed: Uint8Array, length: number, known: Uint8Array | undefined): Uint8Array {
  const contents = Buffer.alloc(length);
  const chunks = chunksOf(contents);
  let at = chunks.length;
  for (const [index, chunk] of chunks.entries()) {
    const kind = packed[index];
    if (kind === CHUNK.zero) continue;
    if (kind === CHUNK.same && known !== undefined)
      chunk.set(known.subarray(index * CHUNK_BYTES, index * CHUNK_BYTES + chunk.length));
    else if (kind === CHUNK.data) chunk.set(packed.subarray(at, (at += chunk.length)));
    else throw new Error("a received part of the disk is malformed");
  }
  if (at !== packed.length) throw new Error("a received part of the disk has the wrong length");
  return contents;
}

function chunksOf(contents: Uint8Array): Uint8Array[] {
  return Array.from({ length: Math.ceil(contents.length / CHUNK_BYTES) }, (_, index) =>
    contents.subarray(index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES),
  );
}
