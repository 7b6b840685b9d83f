/**
 * Moves the disks of a libvirt VM to our exports and back. libvirt goes on using its block nodes by name. So they stay,
 * and are locked meanwhile (libvirt-locks.ts). Afterwards QEMU's nodes are again exactly as libvirt has set them up.
 *
 *     device ── libvirt-1-format        ⇄        device ── vbd0 (raw) ──▶ our NBD export
 *                                                libvirt-1-format (unused, and still open)
 *
 * A qcow2 image needs no node of ours. Its format node stays with the device, and gets our export instead of the file:
 *
 *     device ── libvirt-1-format (qcow2) ──▶ libvirt-1-storage   ⇄   our NBD export
 */

import { dirname } from "node:path";
import { HypervisorError } from "../errors.ts";
import type { BlockdevOptions, BlockNodeInfo } from "./commands.ts";
import { joinThreadOf } from "./device-thread.ts";
import {
  allDisksOf,
  type BlockGraph,
  backingNodeOf,
  changedDisk,
  type FormatOptions,
  isInactive,
  type LibvirtDisk,
  nodeNamed,
  readGraph,
  type Vbd,
} from "./libvirt-disks.ts";
import { lockDisks, lockedNodes, lockOf, targetsOf, unlockDisks } from "./libvirt-locks.ts";
import { formatOptions } from "./qcow2-nodes.ts";
import { ignoreRefusal, type QmpClient } from "./qmp-client.ts";
import { childNode, exportOptions, upperOptions, vbdNode } from "./vbd-nodes.ts";

/** `socketPath`: where QEMU reaches our exports. */
type Exports = { socketPath: string; formats: FormatOptions };

/** Returns the options for the device's upper node on top of `child`. They keep the disk's `<driver>` settings. */
export function optionsAbove(disk: LibvirtDisk, child: string, formats: FormatOptions): BlockdevOptions {
  const { name, index, node, format, backing } = disk;
  const { cache, detect_zeroes: zeroes } = format ?? node;
  if (format === undefined) {
    const discard = formats.get(name)?.discard ?? "ignore";
    return { ...upperOptions(vbdNode(index), child), discard, "detect-zeroes": zeroes };
  }
  const options = {
    ...formats.get(name),
    cache: { direct: cache.direct, "no-flush": cache["no-flush"] },
    "detect-zeroes": zeroes,
  };
  return formatOptions({ format: format["node-name"], storage: node["node-name"], backing, options }, child);
}

/** Returns the name of libvirt's node whose place our export takes. */
function replacedNode({ format, filter, node }: LibvirtDisk): string {
  return (format === undefined ? (filter ?? node) : node)["node-name"];
}

/** Throws HYPERVISOR_IMMOVABLE if a raw disk has a filter node that could not be restored after the switch. */
export function refuseOtherFilters({ devices }: BlockGraph, disk: LibvirtDisk): void {
  if (disk.format !== undefined || disk.isOnUpper) return;
  if (devices.some(({ inserted }) => inserted?.["node-name"] === replacedNode(disk))) return;
  const reason = `its raw disk ${disk.name} has a block filter that Sojourn does not know`;
  const remedy = "replace <throttlefilters> by <iotune> with `virsh edit`, and start the VM again";
  throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
}

/** Puts our nodes between the devices and libvirt's nodes. The guest still uses its own files. */
export async function putUpperNodes(
  qmp: QmpClient,
  disks: readonly LibvirtDisk[],
  formats: FormatOptions,
): Promise<void> {
  for (const disk of disks.filter(({ format }) => format === undefined)) {
    if (disk.upper === undefined)
      await qmp.execute("blockdev-add", optionsAbove(disk, replacedNode(disk), formats));
    if (!disk.isOnUpper) await setDrive(qmp, disk, vbdNode(disk.index));
  }
}

/** Connects a VM that has not run here yet to our exports. */
export async function connectVbds(qmp: QmpClient, vbds: readonly Vbd[], exports: Exports): Promise<void> {
  await connectImages(qmp, await prepareVbds(qmp, vbds, exports));
}

/**
 * Does all of `connectVbds` that QEMU allows before it has loaded a guest, and returns the rest for `connectImages`. A
 * qcow2 image stays on its file: QEMU opens it after the load, and may write to it, which our export would not answer
 * before the handover.
 *
 * Our node is created directly on the export, not above libvirt's node: in a received VM that one is inactive, and QEMU
 * allows no active node above an inactive one.
 */
export async function prepareVbds(
  qmp: QmpClient,
  vbds: readonly Vbd[],
  { socketPath, formats }: Exports,
): Promise<BlockdevOptions[]> {
  const graph = await readGraph(qmp, vbds);
  const disks = allDisksOf(graph);
  for (const disk of disks) refuseOtherFilters(graph, disk);
  await lockDisks(qmp, disks, { nodes: graph.nodes, folder: dirname(socketPath) });
  // Query again: a command queued during the VM's start may have changed a device's node just before the lock.
  const devices = await qmp.execute("query-block");
  const used = (list: BlockGraph["devices"], { device }: LibvirtDisk): string | undefined =>
    list.find(({ qdev }) => qdev === device || qdev?.startsWith(`${device}/`))?.inserted?.["node-name"];
  const changed = disks.find((disk) => used(devices, disk) !== used(graph.devices, disk));
  if (changed !== undefined) throw changedDisk(vbds[changed.index]!);
  const images: BlockdevOptions[] = [];
  await Promise.all(
    disks.map(async (disk) => {
      const child = childNode(vbdNode(disk.index));
      const file = exportOptions(child, { socketPath, exportName: vbds[disk.index]!.exportName });
      const options = optionsAbove(disk, child, formats);
      if (disk.format !== undefined) {
        await qmp.execute("blockdev-add", file);
        images.push(options);
        return;
      }
      if (disk.upper === undefined) await qmp.execute("blockdev-add", { ...options, file });
      if (disk.isOnUpper) return;
      await joinThreadOf(qmp, disk.device, vbdNode(disk.index));
      await setDrive(qmp, disk, vbdNode(disk.index));
    }),
  );
  return images;
}

/** Puts the qcow2 images on our exports, with one command. */
export async function connectImages(qmp: QmpClient, options: readonly BlockdevOptions[]): Promise<void> {
  if (options.length > 0) await qmp.execute("blockdev-reopen", { options });
}

/** Lets the guest use libvirt's nodes again, and removes our nodes and locks. */
export async function restoreGraph(
  qmp: QmpClient,
  { disks, nodes }: BlockGraph,
  formats: FormatOptions,
): Promise<void> {
  const exported = disks.filter(({ isOnExport }) => isOnExport);
  const options = exported.map((disk) => optionsAbove(disk, replacedNode(disk), formats));
  if (options.length > 0) await qmp.execute("blockdev-reopen", { options });
  for (const disk of disks) if (disk.isOnUpper) await setDrive(qmp, disk, replacedNode(disk));
  await deleteUnused(qmp, ourNodes(nodes));
  await unlockDisks(qmp, nodes);
}

/** Deletes the nodes of detached disks, which closes their files. libvirt could not do that, because of our locks. */
export async function closeDetached(qmp: QmpClient, { disks, nodes, devices }: BlockGraph): Promise<void> {
  await deleteUnused(qmp, ourNodes(nodes));
  // While a raw disk's device uses our node, libvirt's nodes look detached. So we must know every such device.
  const onOurs = ourNodes(devices.flatMap(({ inserted }) => inserted ?? []));
  if (onOurs.length > disks.filter(({ isOnUpper }) => isOnUpper).length) return;
  const attached = disks.flatMap(targetsOf).map((node) => node["node-name"]);
  const detached = lockedNodes(nodes).filter((name) => !attached.includes(name));
  const chains: string[] = [];
  // This order puts the filters (libvirt-CoR-…) before the numbered nodes below them.
  for (const name of detached.sort().reverse()) chains.push(...(await chainOf(qmp, nodes, name)));
  await deleteUnused(qmp, [...detached.map(lockOf), ...chains, ...ourNodes(nodes)]);
}

/** Returns the names of libvirt's nodes for an image and its backing files, from the top down. */
async function chainOf(
  qmp: QmpClient,
  nodes: readonly BlockNodeInfo[],
  name: string | undefined,
): Promise<string[]> {
  const node = nodeNamed(nodes, name);
  if (node === undefined) return [];
  const lower = node.drv === "qcow2" ? await backingNodeOf(qmp, nodes, node) : undefined;
  const own = new Set([node["node-name"], node["node-name"].replace(/format$/, "storage")]);
  return [...own, ...(await chainOf(qmp, nodes, lower))];
}

/** Returns the names of our nodes, each upper node before the exports below it. */
export function ourNodes(nodes: readonly BlockNodeInfo[]): string[] {
  const names = nodes.map((node) => node["node-name"] ?? "");
  return names.filter((name) => /^vbd\d+(-[0-9a-f]{10})?$/.test(name)).sort();
}

/** QEMU refuses to delete a node that is in use, and deletes some together with the node above them. */
async function deleteUnused(qmp: QmpClient, names: readonly string[]): Promise<void> {
  for (const name of names) await qmp.execute("blockdev-del", { "node-name": name }).catch(ignoreRefusal);
}

async function setDrive(qmp: QmpClient, { device }: LibvirtDisk, node: string): Promise<void> {
  await qmp.execute("qom-set", { path: device, property: "drive", value: node });
}

/** Activates those of libvirt's nodes that have been inactive since the VM was received. */
export async function activate(qmp: QmpClient, disks: readonly LibvirtDisk[]): Promise<void> {
  for (const disk of disks) {
    if (isInactive(disk.node) && (disk.upper ?? disk.format) !== undefined)
      await qmp.execute("blockdev-set-active", { "node-name": replacedNode(disk), active: true });
  }
}
