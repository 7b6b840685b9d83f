/** A seal says which sums of a sum file are valid. It is stored apart from the file, after the file was synced. */

import { z } from "zod";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../protocol/units.ts";

export const SumSeal = z.object({
  version: z.literal(1),
  function: z.literal("crc32"),
  /** A random seed for each sector's CRC, so that sectors from another file fail the check. */
  id: z.uint32(),
  /** The size of the disk. */
  sizeBytes: z.int().min(0),
  /** An encoded bitmap of the pages stored in the file. Blocks of other pages are zero, unless in `unknown`. */
  stored: z.base64(),
  /** An encoded bitmap: the blocks that have no sum, whatever the file says. */
  unknown: z.base64(),
  /** An encoded bitmap: the blocks that were found damaged, and have not been written since. */
  damaged: z.base64(),
  /** An encoded bitmap: the blocks whose sums come from another host, and were never seen to match. Absent if empty. */
  borrowed: z.base64().exactOptional(),
  /** An encoded bitmap: the blocks whose sums were read from the resting disk, and never compared. Absent if empty. */
  unproven: z.base64().exactOptional(),
});
export type SumSeal = z.infer<typeof SumSeal>;

/** The sets of blocks that a seal has only if they are not empty. */
export const OPTIONAL_SETS = ["borrowed", "unproven"] as const;

export function blocksOfSeal(
  seal: SumSeal,
  which: "unknown" | "damaged" | (typeof OPTIONAL_SETS)[number],
): BlockBitmap {
  return bitmapOfText(seal[which] ?? "", blockCountOf(seal.sizeBytes));
}

export function bitmapOfText(text: string, count: number): BlockBitmap {
  return BlockBitmap.decode(Buffer.from(text, "base64"), count);
}

export function textOfBitmap(bitmap: BlockBitmap): string {
  return Buffer.from(bitmap.encode()).toString("base64");
}
