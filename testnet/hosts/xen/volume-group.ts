/** The volume group or thin pool in which disks arrive on a host. */

import { makeVolumeGroup } from "../nested-host.ts";
import { writeLines } from "./shell.ts";
import { DATA_DIR, type XenHost } from "./xen-host.ts";

/** A minimal host has neither udev nor LVM's helpers. */
const LVM_SETTINGS = [
  "activation { udev_sync = 0 udev_rules = 0 monitoring = 0 }",
  'global { thin_check_executable = "" }',
];

/** Returns the host's setting `xen.volumeGroup`. A Debian host has its volume group already. */
export async function makeStore(host: XenHost, { isThin }: { isThin: boolean }): Promise<string> {
  if (!host.isDebian) await makeOnLoopDevice(host);
  if (!isThin) return "vg0";
  await host.must("lvcreate -qq --yes --size 384M --thinpool pool vg0");
  return "vg0/pool";
}

async function makeOnLoopDevice(host: XenHost): Promise<void> {
  const file = `${DATA_DIR}/lvm.img`;
  await host.must(`${writeLines("/etc/lvm/lvm.conf", LVM_SETTINGS)} && truncate -s 640M ${file}`);
  await makeVolumeGroup(host, (await host.must(`losetup --find --show ${file}`)).trim());
}
