/**
 * Finds the devices that are stacked on another one in this host's kernel: partitions, logical volumes, encrypted devices.
 */

import { existsSync } from "node:fs";
import { listSysfs, readSysfs } from "../../../storage/files/device-number.ts";

/** The device-mapper UUID of a partition that kpartx has made begins with this pattern. */
const KPARTX = /^part\d+-/;

export type UpperDevice = {
  /** The device's folder in sysfs. */
  sysfs: string;
  /** The device mapper's name of the device; the kernel's name if it is a device of another kind. */
  name: string;
  isMapped: boolean;
  isPartition: boolean;
};

/**
 * Returns all devices stacked on the device at `sysfs`, lowest first. A device that spans several others may appear
 * more than once. Skips devices that match `isIgnored`, and everything on top of them.
 */
export function uppersOf(sysfs: string, isIgnored: (name: string) => boolean = () => false): UpperDevice[] {
  const holders = listSysfs(`${sysfs}/holders`);
  // Skip the partitions if another device holds the whole disk: they would wrongly appear to be in use.
  const partitions =
    holders.length > 0 ? [] : listSysfs(sysfs).filter((name) => existsSync(`${sysfs}/${name}/partition`));
  const direct = [
    ...partitions.map((name) => ({ sysfs: `${sysfs}/${name}`, name, isMapped: false, isPartition: true })),
    ...holders.map((holder) => {
      const folder = `${sysfs}/holders/${holder}`;
      const name = readSysfs(`${folder}/dm/name`);
      const isPartition = KPARTX.test(readSysfs(`${folder}/dm/uuid`) ?? "");
      return { sysfs: folder, name: name ?? holder, isMapped: name !== undefined, isPartition };
    }),
  ].filter(({ name }) => !isIgnored(name));
  return direct.flatMap((upper) => [upper, ...uppersOf(upper.sysfs, isIgnored)]);
}
