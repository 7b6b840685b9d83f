/**
 * Enlarges the virtual size of a qcow2 image. Only QEMU changes an image: the guest's own one, or `qemu-img` if it is
 * off.
 */

import { statSync } from "node:fs";
import { messageOf } from "../../../../protocol/errors.ts";
import { VBD_SIZE_BYTES_MAX } from "../../../../protocol/limits.ts";
import { readLayout } from "../../../../storage/blocks/qcow2-layout.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { hasEnded } from "../../../hypervisors/hypervisor.ts";
import { qemuImg } from "../../../system/run.ts";
import { formatSize } from "../../../system/sizes.ts";
import { refuseOpenElsewhere } from "../disks/vbd-users.ts";
import type { HostDomains } from "../host-domains.ts";

/** An image's tables and the rounding of its recorded size take less than this share of its virtual size. */
const OVERHEAD_SHARE = 1 / 4;

/** Returns the size that the image's guest sees. Call `HostDomains.fit` first: it refuses a file that is no image. */
export function guestBytesOf({ path }: VbdRecord): number {
  return readLayout(path)!.diskBytes;
}

/** The caller holds the VM's lock, and no migration needs its disks. Throws USAGE, VBD_BUSY, HYPERVISOR_FAILED. */
export async function resizeQcow2(
  domains: HostDomains,
  record: DomainRecord,
  { vbd, sizeBytes }: { vbd: VbdRecord; sizeBytes: number },
): Promise<void> {
  if (sizeBytes * (1 + OVERHEAD_SHARE) + statSync(vbd.path).size > VBD_SIZE_BYTES_MAX)
    throw new NodeError("USAGE", {
      reason: `the file of ${vbd.name} could then grow beyond ${formatSize(VBD_SIZE_BYTES_MAX)}`,
    });
  const failed = (cause: unknown): never => {
    throw new NodeError(
      "HYPERVISOR_FAILED",
      { reason: `${vbd.name} of ${record.name} keeps its size: ${messageOf(cause)}` },
      { cause },
    );
  };
  const hypervisor = domains.hypervisor(record.hypervisor);
  if (!hasEnded(await hypervisor.status(record.id))) {
    const attachment = domains.vbds.attachment(record.id);
    if (attachment?.resizeImage === undefined)
      return failed(new Error("the daemon has not opened the VM's disks yet"));
    const index = record.vbds.findIndex(({ name }) => name === vbd.name);
    await attachment.resizeImage(index, sizeBytes).catch(failed);
    await domains.fit(record);
    return;
  }
  if (domains.vbds.attachment(record.id) !== undefined) {
    await domains.closeLeft(record);
    // End the guest's process, which may still have the file open.
    await hypervisor.destroy(record.id);
  }
  await refuseOpenElsewhere(vbd.path);
  await qemuImg(["resize", "-q", "-f", "qcow2", vbd.path, `${sizeBytes}`]).catch(failed);
  // Open the disks to record this change. Otherwise the file would look replaced by another program.
  await domains.writesNow(await domains.fit(record));
}
