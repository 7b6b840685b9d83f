/**
 * Finds the mount point that libvirt's hook must find mounted. ZFS and systemd's mount units need no line in fstab, and
 * leave an empty folder while they are not mounted. The hook would take that for a host that no VM has left.
 */

import { join, relative } from "node:path";
import { mountOf, mountsOf } from "../../system/mounts.ts";
import { withoutLinks } from "./selinux-policy.ts";

/** Returns the mount point of the data folder's file system; undefined if that is the host's `root`. */
export function dataMountOf(dataDir: string, root: string): string | undefined {
  // libvirt does not see the private mounts of a service's sandbox, in which an update may run.
  const shared = new Set(mountsOf(1).map(({ folder }) => folder));
  const mounts = mountsOf("self").filter(({ folder }) => shared.has(folder));
  const mount = mountOf(withoutLinks(join(root, dataDir)), mounts);
  const below = mount === undefined ? "" : relative(withoutLinks(root), mount.folder);
  return below === "" || below.split("/")[0] === ".." ? undefined : `/${below}`;
}
