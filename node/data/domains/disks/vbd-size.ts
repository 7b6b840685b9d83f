/** Checks that a disk has only whole sectors, because a guest cannot write to a part of a sector. */

import { toType } from "../../../../protocol/command-text.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { sizeOfPath } from "../../../../storage/files/path-size.ts";
import { NodeError } from "../../../errors/errors.ts";

const SECTOR_SIZE_BYTES = 512;

/** Rounds up to whole blocks. */
export function wholeBlocks(sizeBytes: number): number {
  return Math.ceil(sizeBytes / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES;
}

export function hasWholeSectors(sizeBytes: number): boolean {
  return sizeBytes % SECTOR_SIZE_BYTES === 0;
}

/**
 * Throws FILE_UNUSABLE if the file or device has a size that no disk has. Partition tables use the last sector, and the
 * guest's write to an incomplete sector fails.
 */
export function refuseOddSize(path: string): void {
  const sizeBytes = sizeOfPath(path);
  if (sizeBytes >= BLOCK_SIZE_BYTES && hasWholeSectors(sizeBytes)) return;
  if (sizeBytes < BLOCK_SIZE_BYTES) {
    const reason = sizeBytes === 0 ? "it is empty" : `it has ${sizeBytes} bytes, too few for a disk`;
    const remedy = `name the disk itself; ${toType`truncate -s 10G ${path}`} turns this file into an empty disk`;
    throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
  }
  const reason = `it has ${sizeBytes} bytes, which is not a multiple of ${SECTOR_SIZE_BYTES}: the guest could not write to its last sector`;
  const rounded = Math.ceil(sizeBytes / SECTOR_SIZE_BYTES) * SECTOR_SIZE_BYTES;
  const remedy = `${toType`truncate -s ${rounded} ${path}`} completes the last sector and changes nothing else`;
  throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
}
