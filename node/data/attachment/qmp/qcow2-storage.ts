/** Helpers for the storage node, QEMU's block node for the file of a qcow2 image (qmp/qcow2-nodes.ts). */

import { statSync } from "node:fs";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { shorten } from "../../../../storage/blocks/qcow2-layout.ts";
import { usedPath } from "../../../../storage/files/held-file.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import type { NbdVbd } from "../nbd-attachment.ts";
import type { ExportedVbds } from "../vbd-holder.ts";

/**
 * Call this before the guest uses the storage node again. QEMU caches the file's length, and would read zeroes where
 * writes through our export have extended the file. So this resizes the node to the disk's size, which no such write
 * can exceed. The resize also extends the file, so the file is truncated again; QEMU can still read and write beyond
 * its real end.
 */
export async function renewLength(
  qmp: QmpClient,
  storage: string,
  vbd: NbdVbd,
  exported: ExportedVbds,
): Promise<void> {
  const { name, path, sizeBytes } = vbd;
  const foundBytes = statSync(usedPath(vbd)).size;
  if (foundBytes > sizeBytes)
    throw new NodeError("VBD_RESIZED", { vbd: `${name} (${path})`, sizeBytes, foundBytes });
  await qmp.execute("block_resize", { "node-name": storage, size: sizeBytes });
  // A write on a thread could land after `shorten` has found the end of the data, and would be cut off.
  await exported.whileStill(() => shorten(vbd.held?.link ?? path, sizeBytes));
}

/**
 * Fits QEMU's bitmaps of qcow2 images to the sizes of their disks. After a snapshot, an image may be longer than the
 * disk's recorded size. The blocks that are cut off here are marked as written when the disk grows.
 */
export function withinVbds(written: readonly BlockBitmap[], vbds: readonly NbdVbd[]): BlockBitmap[] {
  return written.map((blocks, index) => {
    const { sizeBytes, isQcow2 } = vbds[index]!;
    const blockCount = blockCountOf(sizeBytes);
    if (!isQcow2 || blocks.blockCount === blockCount) return blocks;
    const within = new BlockBitmap(blockCount);
    for (const { start, count } of blocks.runs()) {
      if (start < blockCount) within.addRange(start, Math.min(count, blockCount - start));
    }
    return within;
  });
}
