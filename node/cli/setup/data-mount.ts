/**
 * Finds the mount point that the data folder needs. ZFS and systemd's mount units need no line in fstab, and leave an
 * empty folder while they are not mounted. libvirt's hook would take that for a host that no VM has left.
 */

import { existsSync } from "node:fs";
import { join, relative } from "node:path";
import { keyFile } from "../../config/data-folder.ts";
import { HOOK_PATH, hookPlaces } from "../../hypervisors/libvirt/elsewhere.ts";
import { withoutLinks } from "../../hypervisors/libvirt/selinux-policy.ts";
import { fstabFolders, mountOf, mountsOf } from "../../system/mounts.ts";

export const MISSING_MOUNT_REMEDY = `mount it; if it is gone for good, remove its line from /etc/fstab, delete ${HOOK_PATH} if it exists, and repeat \`sojourn setup\``;

/** Returns the mount point of the data folder's file system; undefined if that is the host's `root`. */
export function dataMountOf(dataDir: string, root: string): string | undefined {
  return missingMountOf(dataDir, root) ?? presentMountOf(dataDir, root);
}

/**
 * Returns the mount point that the hook or fstab names for the data folder, if it is not mounted. A folder with the
 * host's key lacks no mount: it has been moved.
 */
export function missingMountOf(dataDir: string, root: string): string | undefined {
  if (existsSync(keyFile(join(root, dataDir)))) return undefined;
  const hook = hookPlaces(root);
  const ofHook = hook?.dataDir === dataDir && hook.mount !== undefined ? [hook.mount] : [];
  const ofFstab = fstabFolders(root).filter((folder) => `${dataDir}/`.startsWith(`${folder}/`));
  const mounted = new Set(mountsOf("self").map(({ folder }) => folder));
  return [...ofHook, ...ofFstab].find((folder) => !mounted.has(withoutLinks(join(root, folder))));
}

function presentMountOf(dataDir: string, root: string): string | undefined {
  // libvirt does not see the private mounts of a service's sandbox, in which an update may run.
  const shared = new Set(mountsOf(1).map(({ folder }) => folder));
  const mounts = mountsOf("self").filter(({ folder }) => shared.has(folder));
  const mount = mountOf(withoutLinks(join(root, dataDir)), mounts);
  const below = mount === undefined ? "" : relative(withoutLinks(root), mount.folder);
  return below === "" || below.split("/")[0] === ".." ? undefined : `/${below}`;
}
