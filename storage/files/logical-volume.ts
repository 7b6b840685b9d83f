/** Recognises a logical volume of LVM by what the kernel shows, without running a program. */

import { stat } from "node:fs/promises";
import { deviceNumberOf, readSysfs, sysfsOfNumber } from "./device-number.ts";

/**
 * `uuid` has the form in which `lvs` prints it. `showsActivation`: the kernel tells each activation of the volume from
 * the last, as Linux does from 5.15 on. An activation resets the volume's write counter.
 */
export type LogicalVolume = { uuid: string; isReadOnly: boolean; showsActivation: boolean };

/** The group's UUID, and then the volume's. LVM's hidden devices have a suffix. */
const MAPPER_UUID = /^LVM-.{32}(\w{6})(\w{4})(\w{4})(\w{4})(\w{4})(\w{4})(\w{6})$/;

/** Returns undefined for a file, another device, an inactive volume, and a path that cannot be examined. */
export async function logicalVolumeAt(path: string): Promise<LogicalVolume | undefined> {
  // Ignore the error: the caller's next use of the path reports it.
  const info = await stat(path).catch(() => undefined);
  if (!info?.isBlockDevice()) return undefined;
  const sysfs = sysfsOfNumber(deviceNumberOf(info.rdev));
  const parts = MAPPER_UUID.exec(readSysfs(`${sysfs}/dm/uuid`) ?? "")?.slice(1);
  if (parts === undefined) return undefined;
  return {
    uuid: parts.join("-"),
    isReadOnly: readSysfs(`${sysfs}/ro`) === "1",
    showsActivation: readSysfs(`${sysfs}/diskseq`) !== undefined,
  };
}
