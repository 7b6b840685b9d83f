/** `sojourn doctor` for the volume group or ZFS dataset in which arriving disks get volumes. */

import { HypervisorError } from "../../hypervisors/errors.ts";
import { type VolumeOptions, volumeStoreOf, XEN_SECTOR_BYTES } from "../../hypervisors/volume-stores.ts";
import { formatSize } from "../../system/sizes.ts";
import { lvmSees } from "./dom0.ts";
import { type Finding, run } from "./finding.ts";

export async function examineVolumes(
  hypervisor: "libvirt" | "Xen",
  options: VolumeOptions,
): Promise<Finding[]> {
  const what = `${hypervisor}'s volumes`;
  const store = volumeStoreOf(options, {
    sectorBytesMax: hypervisor === "Xen" ? XEN_SECTOR_BYTES : undefined,
  });
  if (store === undefined) return [];
  try {
    const { freeBytes, obstacle } = await store.state();
    if (obstacle !== undefined) {
      const costs = `arriving disks get files, and no volumes in ${store.title}`;
      const remedy = `name a group on disks with sectors of ${XEN_SECTOR_BYTES} bytes in xen.volumeGroup`;
      return [{ what, state: "limited", found: obstacle, costs, remedy }];
    }
    const found = `${store.title} has ${formatSize(freeBytes)} free`;
    const remedy = await remedyForLvm(options, store.pathOf("sojourn-x"));
    if (remedy === undefined) return [{ what, state: "ok", found }];
    const costs = "this host can activate a guest's volume groups, and write to its disks while it runs";
    return [{ what, state: "limited", found: `${found}, and LVM looks into its volumes`, costs, remedy }];
  } catch (error) {
    if (!(error instanceof HypervisorError) || !("reason" in error.detail)) throw error;
    const setting = `${hypervisor.toLowerCase()}.${options.volumeGroup === undefined ? "zfsDataset" : "volumeGroup"}`;
    const costs = `${hypervisor} VMs with a raw disk cannot migrate to this host`;
    const remedy = `run this as root; repair ${store.title}, or name another with ${setting}`;
    return [{ what, state: "missing", found: error.detail.reason, costs, remedy }];
  }
}

/** Says how to keep this host's LVM out of the volume at `path`. Undefined if it stays out already. */
async function remedyForLvm({ volumeGroup }: VolumeOptions, path: string): Promise<string | undefined> {
  const where = "in the section devices of /etc/lvm/lvm.conf";
  if (!(await lvmSees([path, volumeGroup === undefined ? "/dev/zd0" : "/dev/dm-0"], run))) return undefined;
  if (volumeGroup === undefined) return `add "r|^/dev/zd|" to global_filter ${where}, and leave out "a|.*|"`;
  const said = await run("lvmconfig", ["--type", "full", "devices/scan_lvs"]);
  return said?.includes("scan_lvs=1") ? `set scan_lvs = 0 ${where}` : undefined;
}
