/**
 * Keeps libvirt from changing a disk's block nodes while the guest's I/O goes through our exports. QEMU itself refuses
 * the commands, so no command can slip through, and the locks hold while the daemon is down.
 *
 * - An empty qcow2 image names libvirt's node as its backing file. QEMU does not copy, commit, resize or snapshot a
 *   node that is a backing file. No I/O goes through that image.
 * - QEMU does allow backup and stream jobs there. So an ended job of ours takes the id that libvirt would give its own.
 */

import { closeSync, fchmodSync, lstatSync, openSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import type { BlockNodeInfo } from "./commands.ts";
import { allowBackups, type BackupTargets, refuseBackups } from "./libvirt-backups.ts";
import { isInactive, type LibvirtDisk, type NamedNode, nodeNamed } from "./libvirt-disks.ts";
import { releaseJobIds, reserveJobId } from "./libvirt-jobs.ts";
import { ignoreRefusal, type QmpClient } from "./qmp-client.ts";

/** Users read this in the errors of `virsh`. A node's name has at most 31 characters. */
const PREFIX = "sojourn-lock-";
const CLUSTER_BITS = 9;

/**
 * Locks the disks that are not locked yet. `folder`: where this VM's QEMU may open files. Omit `targets` while an
 * arriving guest is paused, to keep the pause short.
 */
export async function lockDisks(
  qmp: QmpClient,
  disks: readonly LibvirtDisk[],
  { nodes, folder, targets }: { nodes: readonly BlockNodeInfo[]; folder: string; targets?: BackupTargets },
): Promise<void> {
  const locked = lockedNodes(nodes);
  const unlocked = disks.flatMap(targetsOf).filter((node) => !locked.includes(node["node-name"]));
  for (const node of unlocked) await addLock(qmp, node, { folder, name: lockOf(node["node-name"]) });
  if (targets !== undefined && disks.some(({ format }) => format === undefined))
    await refuseBackups(qmp, targets);
  for (const disk of disks) {
    // libvirt's backup of a raw disk would not see the guest's writes. That of a qcow2 image does.
    if (disk.format === undefined) await reserveJobId(qmp, "backup", disk);
    if (disk.backing !== undefined) await reserveJobId(qmp, "pull", disk);
  }
}

/**
 * Makes the locks of qcow2 images anew, so that QEMU closes these images when it freezes the guest. It does that from the lock
 * downwards, but some versions skip each node that is older than the last device's, such as ours for a raw disk.
 */
export async function renewImageLocks(
  qmp: QmpClient,
  disks: readonly LibvirtDisk[],
  { nodes, folder }: { nodes: readonly BlockNodeInfo[]; folder: string },
): Promise<void> {
  const locked = lockedNodes(nodes);
  const images = disks.filter(({ format }) => format !== undefined).flatMap(targetsOf);
  for (const node of images.filter((one) => locked.includes(one["node-name"]))) {
    const name = lockOf(node["node-name"]);
    const spare = `${name}-2`;
    if (nodeNamed(nodes, spare) === undefined) await addLock(qmp, node, { folder, name: spare });
    await qmp.execute("blockdev-del", { "node-name": name });
    await addLock(qmp, node, { folder, name });
    await qmp.execute("blockdev-del", { "node-name": spare });
  }
}

async function addLock(
  qmp: QmpClient,
  node: NamedNode,
  { folder, name }: { folder: string; name: string },
): Promise<void> {
  await qmp.execute("blockdev-add", {
    driver: "qcow2",
    "node-name": name,
    "read-only": true,
    // libvirt's AppArmor profile allows no file locks in that folder.
    file: { driver: "file", filename: emptyImageIn(folder), locking: "off" },
    backing: node["node-name"],
    // QEMU allows no active node above an inactive one.
    ...(isInactive(node) && { active: false }),
  });
}

/** Removes all locks, including an earlier process's. Deletes the nodes last: they mark an unfinished unlock. */
export async function unlockDisks(qmp: QmpClient, nodes: readonly BlockNodeInfo[]): Promise<void> {
  // In this order, a backup either fails at its first step or works.
  await releaseJobIds(qmp, (id) => !id.startsWith("create-"));
  await allowBackups(qmp);
  for (const name of lockedNodes(nodes))
    await qmp.execute("blockdev-del", { "node-name": lockOf(name) }).catch(ignoreRefusal);
}

/** Returns the names of libvirt's nodes that are locked. */
export function lockedNodes(nodes: readonly BlockNodeInfo[]): string[] {
  return nodes.flatMap(({ "node-name": name = "" }) =>
    name.startsWith(PREFIX) ? [name.replace(PREFIX, "libvirt-")] : [],
  );
}

/** Returns the name of the node that locks this node of libvirt. */
export function lockOf(node: string): string {
  return node.replace("libvirt-", PREFIX);
}

/** Returns the nodes that libvirt names in its commands for this disk, from the top down. */
export function targetsOf({ filter, format, node }: LibvirtDisk): NamedNode[] {
  return [...(filter === undefined ? [] : [filter]), format ?? node];
}

/** Returns the path of an empty qcow2 image, and creates it if needed. libvirt deletes the folder when the VM ends. */
function emptyImageIn(folder: string): string {
  const path = join(folder, "sojourn-lock");
  const image = emptyImage();
  if (lstatSync(path, { throwIfNoEntry: false })?.size === image.length) return path;
  // The folder belongs to QEMU's user, so never write through a name that exists: it may be a link.
  rmSync(path, { force: true });
  const fd = openSync(path, "wx");
  try {
    fchmodSync(fd, 0o444);
    writeFileSync(fd, image);
  } finally {
    closeSync(fd);
  }
  return path;
}

/** Builds the smallest qcow2 image that QEMU opens read-only: a version 2 header, size 0, an empty refcount table. */
function emptyImage(): Buffer {
  const clusterBytes = 1 << CLUSTER_BITS;
  const image = Buffer.alloc(2 * clusterBytes);
  image.write("QFI\xfb", "latin1");
  image.writeUInt32BE(2, 4);
  image.writeUInt32BE(CLUSTER_BITS, 20);
  image.writeBigUInt64BE(BigInt(clusterBytes), 48);
  image.writeUInt32BE(1, 56);
  return image;
}
