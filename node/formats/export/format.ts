/** The contents and layout of an export file. protocol/formats/export-format.md describes it for other programs. */

import { z } from "zod";
import { countOf } from "../../../protocol/block-sender.ts";
import { layerName, layersOf, type UsedLayer } from "../../../protocol/layers.ts";
import {
  BLOCK_COUNT_MAX,
  BLOCKS_PER_MESSAGE_MAX,
  DIGEST_SIZE_BYTES,
  VBD_SIZE_BYTES_MAX,
  VBDS_MAX,
} from "../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import { digestOf } from "../../../storage/blocks/digests.ts";

/** Only a file with layers has version 2. */
export const FORMAT_VERSIONS = { plain: 1, withLayers: 2 } as const;
export const RECORD_MARK = Buffer.from("SJRC");
/** Size of the prefix of each record: `RECORD_MARK`, and the length of the record's sealed head. */
export const FRAME_BYTES = 8;
export const HEAD_BYTES_MAX = 4 << 20;
/** The file ends with the offset of its last record. */
export const FOOTER_BYTES = 8;
/**
 * At most this many pieces share a record. A resumed export reads each record's head, which costs a seek on a hard
 * disk.
 */
export const PIECES_MAX = 16;
/** The file is synced whenever this much was added, so an interruption can only have torn its end. */
export const SYNC_BYTES = 64 << 20;
export const PIECE_BYTES_MAX = BLOCKS_PER_MESSAGE_MAX * BLOCK_SIZE_BYTES;

/** Describes the exported VM. `source`: the id of the exporting host. `cluster` is absent if that host was alone. */
export const Contents = z.object({
  cluster: z.string().exactOptional(),
  source: z.string().min(1),
  sourceName: z.string(),
  generation: z.int().min(1),
  domain: z.object({
    id: z.string(),
    name: z.string(),
    hypervisor: z.string(),
    memoryBytes: z.int().min(0),
    config: z.string(),
    vbds: z
      .array(z.object({ name: z.string(), sizeBytes: z.int().min(1).max(VBD_SIZE_BYTES_MAX) }))
      .max(VBDS_MAX)
      .readonly(),
  }),
});
export type Contents = z.infer<typeof Contents>;

/** The recovery point that the file contains. `dataBytes`: the total size of the blocks that are not zero. */
export const Ending = z.object({
  number: z.int().min(1),
  atMs: z.int().min(0).max(8.64e15),
  isFrozen: z.boolean(),
  dataBytes: z.int().min(0),
});
export type Ending = z.infer<typeof Ending>;

const Runs = z
  .array(z.tuple([z.int().min(0).max(BLOCK_COUNT_MAX), z.int().min(1).max(BLOCKS_PER_MESSAGE_MAX)]))
  .max(BLOCKS_PER_MESSAGE_MAX);

/**
 * A piece as a record's head lists it. `bytes`: the length of its sealed data. `tag`: the checksum that ends that data.
 */
const StoredPiece = z.object({
  vbd: z.int().min(0),
  runs: Runs,
  zeroes: Runs,
  digests: z.base64(),
  isPacked: z.boolean(),
  bytes: z
    .int()
    .min(0)
    .max(2 * PIECE_BYTES_MAX),
  tag: z.base64(),
});
export type StoredPiece = z.infer<typeof StoredPiece>;

export const Head = z.discriminatedUnion("type", [
  z.object({ type: z.literal("begin"), contents: Contents }),
  z.object({ type: z.literal("blocks"), pieces: z.array(StoredPiece).max(PIECES_MAX) }),
  z.object({ type: z.literal("end"), contents: Contents, ending: Ending, chain: z.base64() }),
]);
export type Head = z.infer<typeof Head>;

type Blocks = { vbd: number; runs: readonly BlockRun[]; zeroes: readonly BlockRun[] };
/**
 * Up to 1 MiB of a disk. `data` has the blocks of `runs`, back to back. A later piece replaces an earlier one's blocks.
 */
export type Piece = Blocks & { data: Uint8Array };
/** A piece without its data. `digests`: one for each block of `runs`. */
export type PieceHead = Blocks & { digests: Uint8Array };

export function pieceHeadOf({ vbd, runs, zeroes, digests }: StoredPiece): PieceHead {
  const runsOf = (pairs: StoredPiece["runs"]): BlockRun[] =>
    pairs.map(([start, count]) => ({ start, count }));
  return { vbd, runs: runsOf(runs), zeroes: runsOf(zeroes), digests: Buffer.from(digests, "base64") };
}

/** Returns the VM's distinct layers. Their `vbd` indexes in the file follow those of the disks. */
export function layersInFile(domain: { config: string }): UsedLayer[] {
  return [...new Map(layersOf(domain).map((layer) => [layerName(layer), layer])).values()];
}

/** Returns the sizes of the disks and layers, indexed like a piece's `vbd` field. */
export function sizesOf({ domain }: Contents): number[] {
  return [...domain.vbds, ...layersInFile(domain)].map(({ sizeBytes }) => sizeBytes);
}

/** Whether the piece lies within a disk or layer of these sizes, and has a digest for each block. */
export function fits({ vbd, runs, zeroes, digests }: PieceHead, sizes: readonly number[]): boolean {
  const sizeBytes = sizes[vbd];
  const all = [...runs, ...zeroes];
  return (
    sizeBytes !== undefined &&
    all.length > 0 &&
    all.every(({ start, count }) => start + count <= blockCountOf(sizeBytes)) &&
    countOf(all) <= BLOCKS_PER_MESSAGE_MAX &&
    digests.length === countOf(runs) * DIGEST_SIZE_BYTES
  );
}

/** Returns the digest of each block in `data`, back to back. Hosts compare their copies with the same digests. */
export function blockDigests(data: Uint8Array): Buffer {
  const digests = Buffer.allocUnsafe(blockCountOf(data.length) * DIGEST_SIZE_BYTES);
  for (let block = 0; block * BLOCK_SIZE_BYTES < data.length; block++) {
    const bytes = data.subarray(block * BLOCK_SIZE_BYTES, (block + 1) * BLOCK_SIZE_BYTES);
    digests.set(digestOf(bytes), block * DIGEST_SIZE_BYTES);
  }
  return digests;
}
