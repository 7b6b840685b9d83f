/** Turns SELinux's denials into their causes and remedies, for `doctor` and `setup`. */

import { basename } from "node:path";
import { commandLine } from "../../../protocol/command-text.ts";
import type { Denial } from "../../system/selinux-denials.ts";
import { LIBVIRT_TYPES, treePattern } from "./selinux-policy.ts";

export const SETUP = "sojourn setup --libvirt --yes";
/** `setup` writes this file if its test fails, and removes it when the test passes. */
export const REPORT_PATH = "/var/log/sojourn-selinux.txt";

/** `remedy` is missing if Sojourn knows none. */
export type Cause = { found: string; costs: string; remedy?: string };

/** File systems without labels have one type for all files. A boolean of the policy opens each to guests. */
export const BOOLEANS: Readonly<Record<string, string>> = {
  nfs_t: "virt_use_nfs",
  cifs_t: "virt_use_samba",
  fusefs_t: "virt_use_fusefs",
};

/** Returns the commands that let guests use disks in a folder that has this type now. */
export function imageRemedy(folder: string, type: string): string {
  const boolean = BOOLEANS[type];
  if (boolean !== undefined) return commandLine`setsebool -P ${boolean} on`;
  // Without -F, `restorecon` keeps the labels that libvirt has given to the disks of running guests.
  return commandLine`semanage fcontext -a -t virt_image_t ${treePattern(folder)}; restorecon -R ${folder}`;
}

/** Returns the causes of the denials that concern Sojourn, each once. */
export function causesOf(denials: readonly Denial[], imageFolder: string): Cause[] {
  const causes = denials.flatMap((denial) => causeOf(denial, imageFolder) ?? []);
  return [...new Map(causes.map((cause) => [cause.found, cause])).values()];
}

function causeOf(denial: Denial, imageFolder: string): Cause | undefined {
  const { access, program, name, sourceType, targetType, kind } = denial;
  const [isGuest, isLibvirt] = [sourceType.startsWith("svirt_"), LIBVIRT_TYPES.includes(sourceType)];
  const file = basename(name);
  if (isGuest && kind.includes("sock") && /^(?:sojourn|m-[0-9a-f]{8})$/.test(file)) {
    return {
      found: "a guest may not connect to Sojourn's socket",
      costs: "VMs of libvirt cannot be migrated, replicated or backed up",
      remedy: `${SETUP}; systemctl restart sojourn`,
    };
  }
  if (isLibvirt && /^(?:sojourn|elsewhere|leases|(?:starts-)?[0-9a-f-]{36})$/.test(file)) {
    const found = "libvirt may not run Sojourn's hook, or read its folders";
    return { found, costs: "libvirt starts no VM", remedy: SETUP };
  }
  if (isLibvirt && kind === "fifo_file" && targetType === "svirt_image_t") {
    const found = "libvirt may not pass an arriving VM's memory to its QEMU";
    return { found, costs: "running VMs cannot migrate to this host", remedy: SETUP };
  }
  if ((isGuest || isLibvirt) && (/^sojourn-.*\.img$/.test(file) || file === basename(imageFolder))) {
    return {
      found: `libvirt's guests may not use disks in ${imageFolder}`,
      costs: "VMs of libvirt cannot migrate to this host",
      remedy: imageRemedy(imageFolder, targetType),
    };
  }
  if (!`${program} ${name}`.includes("sojourn")) return undefined;
  return {
    found: `${program} (${sourceType}) was denied "${access}" on ${name || `a ${kind}`} (${targetType})`,
    costs: "a command of Sojourn may have failed",
  };
}
