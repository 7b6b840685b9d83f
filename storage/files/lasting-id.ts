/** Names a file or device in a way that outlasts a reboot, which device numbers and names such as `/dev/sdb` do not. */

import { existsSync, statSync } from "node:fs";
import { deviceNumberOf, readSysfs, sysfsOfNumber } from "./device-number.ts";
import { diskIdOf } from "./disk-id.ts";
import { fileIdOf } from "./held-file.ts";

/**
 * Returns a file's inode and time of birth, or a device's worldwide name or UUID. Undefined for a device that has
 * neither. Throws if the path cannot be examined.
 */
export function lastingIdOf(path: string): string | undefined {
  const info = statSync(path);
  if (info.isBlockDevice()) return deviceIdOf(sysfsOfNumber(deviceNumberOf(info.rdev)));
  // Leave out the file system's device number, which may change at a reboot.
  return fileIdOf(path)?.replace(/^file \d+:/, "inode ");
}

/** `sysfs` is the device's folder in sysfs. */
export function deviceIdOf(sysfs: string): string | undefined {
  const worldwide = diskIdOf(sysfs);
  if (worldwide !== undefined) return worldwide;
  if (existsSync(`${sysfs}/partition`)) {
    const disk = deviceIdOf(`${sysfs}/..`);
    return disk && `${disk} from sector ${readSysfs(`${sysfs}/start`)}`;
  }
  const backing = readSysfs(`${sysfs}/loop/backing_file`);
  if (backing !== undefined) {
    const below = existsSync(backing) ? lastingIdOf(backing) : undefined;
    return below && `${below} from byte ${readSysfs(`${sysfs}/loop/offset`)}`;
  }
  const uuid = readSysfs(`${sysfs}/dm/uuid`) || readSysfs(`${sysfs}/md/uuid`);
  return uuid ? `uuid ${uuid}` : undefined;
}
