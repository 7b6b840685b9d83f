/** Finds QEMU on RHEL and its rebuilds, which install it under another name and outside the PATH. */

import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";

export const DEFAULT_QEMU = "qemu-system-x86_64";
const RHEL_QEMU = "/usr/libexec/qemu-kvm";

/** Returns the program for the setting `qemu.executable`. `root` is the folder with the host's files. */
export function qemuExecutable(setting: string, root = "/"): string {
  if (setting !== DEFAULT_QEMU || !existsSync(join(root, RHEL_QEMU))) return setting;
  const folders = (process.env.PATH ?? "").split(delimiter);
  return folders.some((folder) => existsSync(join(root, folder, setting))) ? setting : RHEL_QEMU;
}
