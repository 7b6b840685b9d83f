/** Leaves disks out of a backup, such as one for swap. The folder notes their sizes, so that a restore can make empty ones. */

import { NbdClient } from "../../../storage/nbd/client.ts";
import type { Backup } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { LeftOutDisk } from "../../formats/backup/backup-list.ts";

/** Where a qcow2 image's header has the size that the guest sees. */
const QCOW2_SIZE_AT = 24;

export type PartialBackup = Backup & { leftOut?: LeftOutDisk[] };

/** Ignores names that the VM lacks: one schedule may be that of many VMs. Throws USAGE if no disk is left. */
export async function withoutDisks(backup: Backup, names: readonly string[] = []): Promise<PartialBackup> {
  const vbds = backup.vbds.filter(({ name }) => !names.includes(name));
  if (vbds.length === backup.vbds.length) return backup;
  if (vbds.length === 0)
    throw new NodeError("USAGE", { reason: `that would leave out all disks of ${backup.name}` });
  const leftOut: LeftOutDisk[] = [];
  for (const [index, { name, format, sizeBytes }] of backup.vbds.entries())
    if (names.includes(name))
      leftOut.push({
        name,
        format,
        index,
        sizeBytes: format === "raw" ? sizeBytes : await guestBytesOf(backup, name),
      });
  return { ...backup, vbds, leftOut };
}

async function guestBytesOf({ socketPath }: Backup, exportName: string): Promise<number> {
  const disk = await NbdClient.connect({ unixPath: socketPath }, { exportName });
  try {
    return Number((await disk.read(0, 512)).readBigUInt64BE(QCOW2_SIZE_AT));
  } finally {
    disk.destroy();
  }
}
