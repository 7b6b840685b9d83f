/** Takes a snapshot of the logical volume below a running guest's disk, as backup programs do, and looks at it. */

import { type Check, check } from "../../labs/tour/checks.ts";
import { GUEST_VOLUME_BYTES } from "./guest-domain.ts";
import type { XenHost } from "./xen-host.ts";

const SNAPSHOT_BYTES = 24 << 20;
/** The exit code of e2fsck when it has put a file system in order, such as one that was in use. */
const CORRECTED = 1;

/** `volume`: the path of the logical volume, on which the guest has a volume group and in it a file system. */
export async function checkSnapshot(host: XenHost, volume: string): Promise<Check> {
  const snapshot = `${volume}-snapshot`;
  await host.must(`lvcreate -qq -y -s -L ${SNAPSHOT_BYTES}b -n ${snapshot} ${volume}`);
  const loop = await host.must(`losetup --find --show --offset ${GUEST_VOLUME_BYTES} ${snapshot}`);
  const { code, output } = await host.run(`e2fsck -f -y ${loop.trim()}`);
  await host.must(`losetup --detach ${loop.trim()} && lvremove -qq -y ${snapshot}`);
  return check(`a snapshot of ${volume} has a whole file system`, code <= CORRECTED, output);
}
