/**
 * Finds the mount point that libvirt's hook must find mounted. ZFS and systemd's mount units need no line in fstab, and
 * leave an empty folder while they are not mounted. The hook would take that for a host that no VM has left.
 */

import { existsSync, readFileSync } from "node:fs";
import { join, relative } from "node:path";
import { keyFile } from "../../config/data-folder.ts";
import { HOOK_PATH, hasHook, mountInHook } from "../../hypervisors/libvirt/elsewhere.ts";
import { withoutLinks } from "../../hypervisors/libvirt/selinux-policy.ts";
import { mountOf, mountsOf } from "../../system/mounts.ts";

/**
 * Returns the mount point of the data folder's file system; undefined if that is the host's `root`. A folder without
 * the host's key may only be unmounted, so the mount that the installed hook names still counts.
 */
export function dataMountOf(dataDir: string, root: string): string | undefined {
  const mayBeUnmounted = hasHook(root) && !existsSync(keyFile(join(root, dataDir)));
  const known = mayBeUnmounted
    ? mountInHook(readFileSync(join(root, HOOK_PATH), "utf8"), dataDir)
    : undefined;
  return known ?? presentMountOf(dataDir, root);
}

function presentMountOf(dataDir: string, root: string): string | undefined {
  // libvirt does not see the private mounts of a service's sandbox, in which an update may run.
  const shared = new Set(mountsOf(1).map(({ folder }) => folder));
  const mounts = mountsOf("self").filter(({ folder }) => shared.has(folder));
  const mount = mountOf(withoutLinks(join(root, dataDir)), mounts);
  const below = mount === undefined ? "" : relative(withoutLinks(root), mount.folder);
  return below === "" || below.split("/")[0] === ".." ? undefined : `/${below}`;
}
