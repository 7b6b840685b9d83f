/**
 * Refuses to take over libvirt VMs where SELinux is enforced, because Sojourn has no SELinux policy. SELinux could deny
 * QEMU access to Sojourn's sockets during a migration, or deny libvirt's hook access to its list of VMs.
 */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { HypervisorError } from "../errors.ts";

export const SELINUX_REASON = "this host enforces SELinux, and Sojourn has no policy for libvirt under it";
export const SELINUX_REMEDY =
  "use a host without SELinux, or make it permissive: `setenforce 0`, and SELINUX=permissive in /etc/selinux/config";

/** `root` is the folder with the host's files. */
export function enforcesSelinux(root = "/"): boolean {
  try {
    return readFileSync(join(root, "sys/fs/selinux/enforce"), "utf8").trim() === "1";
  } catch (error) {
    // Only SELinux itself forbids reading this file, and only while it is enforced.
    return (error as NodeJS.ErrnoException).code === "EACCES";
  }
}

/** Returns the settings of a VM that `create` takes over. Throws HYPERVISOR_IMMOVABLE if SELinux is enforced. */
export function settingsUnlessSelinux(config: string, root = "/"): string {
  if (!enforcesSelinux(root)) return config;
  throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason: SELINUX_REASON, remedy: SELINUX_REMEDY });
}
