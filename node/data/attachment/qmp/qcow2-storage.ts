/** Prepares QEMU's node for the file of a qcow2 image (qmp/qcow2-nodes.ts), and reads what was written to it. */

import { statSync } from "node:fs";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { shorten } from "../../../../storage/qcow2-layout.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { QmpClient } from "../../qmp/qmp-client.ts";
import type { NbdVbd } from "../nbd-attachment.ts";

/**
 * Call this before the guest uses the storage node again. QEMU remembers a file's length, and would read zeroes where the
 * file has grown through our export since. So QEMU is told the vbd's size, which no write through the export can exceed.
 * That makes the file as long, and it is shortened again at once: QEMU reads zeroes behind a file's real end, and
 * writes there.
 */
export async function renewLength(qmp: QmpClient, storage: string, vbd: NbdVbd): Promise<void> {
  const { name, path, sizeBytes } = vbd;
  const foundBytes = statSync(path).size;
  if (foundBytes > sizeBytes)
    throw new NodeError("VBD_RESIZED", { vbd: `${name} (${path})`, sizeBytes, foundBytes });
  await qmp.execute("block_resize", { "node-name": storage, size: sizeBytes });
  shorten(path, sizeBytes);
}

/**
 * Cuts QEMU's bitmaps to the sizes of the vbds. A qcow2 image that got a snapshot may have outgrown its vbd. Its blocks there
 * count as written when the vbd grows.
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
