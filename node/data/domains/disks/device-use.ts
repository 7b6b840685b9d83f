/** Finds out how this host's kernel uses a device. Such a use does not show as an open file of any process. */

import { realpathSync, statSync } from "node:fs";
import { basename } from "node:path";
import { listSysfs, readSysfs, sysfsOf } from "../../../../storage/files/device-number.ts";
import { isClaimed } from "../../../../storage/files/file-identity.ts";
import { MappedDevice } from "../../../hypervisors/kernel/mapped-device.ts";
import { type UpperDevice, uppersOf } from "../../../hypervisors/kernel/upper-devices.ts";
import { mountsOf } from "../../../system/mounts.ts";

/** In sysfs, each disk that this host's kernel serves to a VM of Xen has a folder here, named `vbd-DOMID-NUMBER`. */
const XEN_DISKS = "/sys/bus/xen-backend/devices";

/**
 * Returns how this host's kernel uses a device: for a VM that xl runs, or for a file system, which may also be on a
 * partition or a logical volume of the device. Undefined if the kernel does not use the device, or only as the lower
 * device of a VM's disk. `isNew`: the device is about to become a VM's disk, so even unused devices on top of it, such
 * as logical volumes, count as a use. On an existing disk they do not count: this host may have activated the guest's
 * own volume group.
 */
export function hostsUseOf(path: string, { isNew }: { isNew: boolean }): string | undefined {
  if (!statSync(path).isBlockDevice()) return undefined;
  const sysfs = realpathSync(sysfsOf(path));
  const domid = xenDomainOn(sysfs);
  if (domid !== undefined) return `Xen's domain ${domid}, which \`xl list\` shows`;
  if (!isClaimed(path)) return undefined;
  const uppers = uppersWithoutVbds(sysfs);
  const used = uppers.find((upper) => isInUse(upper.sysfs));
  if (used !== undefined) return `this host's device ${used.name}, ${useOf(used.sysfs)}`;
  const made = isNew ? uppers.find(({ isPartition }) => !isPartition) : undefined;
  if (made !== undefined) return `this host's device ${made.name}, which is built on top of it`;
  return hasUppers(sysfs) ? undefined : `this host, ${useOf(sysfs)}`;
}

/** Returns all devices above this one, except those of VMs' disks. */
function uppersWithoutVbds(sysfs: string): UpperDevice[] {
  return uppersOf(sysfs, (name) => MappedDevice.isOfVbd(name));
}

function hasUppers(sysfs: string): boolean {
  return listSysfs(`${sysfs}/holders`).length > 0 || uppersWithoutVbds(sysfs).length > 0;
}

/** Whether the kernel uses the device itself, and not only as a part of other devices. */
function isInUse(sysfs: string): boolean {
  return !hasUppers(sysfs) && isClaimed(`/dev/${basename(realpathSync(sysfs))}`);
}

function useOf(sysfs: string): string {
  const number = readSysfs(`${sysfs}/dev`);
  const mount = mountsOf("self").find(({ device }) => device === number);
  if (mount === undefined) return "which its kernel uses, for example as swap space";
  return `which has it mounted at ${mount.folder}`;
}

/** Returns the number of the Xen domain that may write to this device itself. Undefined if there is none. */
export function xenDomainOn(sysfs: string, disks = XEN_DISKS): number | undefined {
  const [major = 0, minor = 0] = (readSysfs(`${sysfs}/dev`) ?? "").split(":").map(Number);
  const device = `${major.toString(16)}:${minor.toString(16)}`;
  const disk = listSysfs(disks).find(
    (name) =>
      readSysfs(`${disks}/${name}/physical_device`) === device &&
      readSysfs(`${disks}/${name}/mode`)?.includes("w"),
  );
  return disk === undefined ? undefined : Number(disk.split("-")[1]);
}
