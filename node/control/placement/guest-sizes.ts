/**
 * Finds the sizes of a VM's qcow2 disks as its guest sees them. The disks' records hold only the maximum size of the
 * image files.
 */

import { VBD_SIZE_BYTES_MAX } from "../../../protocol/limits.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { readDiskBytes } from "../../../storage/blocks/qcow2-layout.ts";
import { unlessHanging } from "../../../storage/files/hanging-disks.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";

/** Returns each qcow2 disk's virtual size, by disk name. Skips raw disks and unreadable images. */
export async function guestSizesOf(
  { vbds }: Pick<Metadata, "vbds">,
  record: DomainRecord,
): Promise<Map<string, number>> {
  const sizes = new Map<string, number>();
  for (const name of qcow2Names(record)) {
    const path = (await vbds.get(record.id, name))?.path;
    const sizeBytes =
      path === undefined
        ? undefined
        : await unlessHanging(path, () => readDiskBytes(path)).catch(() => undefined);
    if (sizeBytes !== undefined && sizeBytes > 0 && sizeBytes <= VBD_SIZE_BYTES_MAX)
      sizes.set(name, sizeBytes);
  }
  return sizes;
}
