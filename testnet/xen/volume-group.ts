/** Real LVM on a minimal host, on a loop device. */

import { makeVolumeGroup } from "../nested-host.ts";
import { writeLines } from "./shell.ts";
import { DATA_DIR, type XenHost } from "./xen-host.ts";

/** A minimal host has neither udev nor LVM's helpers. */
const LVM_SETTINGS = [
  "activation { udev_sync = 0 udev_rules = 0 monitoring = 0 }",
  'global { thin_check_executable = "" }',
];

/** Gives a minimal host a volume group, and returns its setting `xen.volumeGroup`. */
export async function makeStore(host: XenHost, { isThin }: { isThin: boolean }): Promise<string> {
  const file = `${DATA_DIR}/lvm.img`;
  await host.must(`${writeLines("/etc/lvm/lvm.conf", LVM_SETTINGS)} && truncate -s 640M ${file}`);
  await makeVolumeGroup(host, (await host.must(`losetup --find --show ${file}`)).trim());
  if (!isThin) return "vg0";
  await host.must("lvcreate -qq --yes --size 256M --thinpool pool vg0");
  return "vg0/pool";
}
