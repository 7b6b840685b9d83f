/**
 * Finds the disks of a VM that libvirt started among QEMU's block nodes. libvirt builds this for each disk:
 *
 *     device ── libvirt-CoR-vda ── libvirt-1-format ── libvirt-1-storage
 *
 * The first node exists only with `copy_on_read='on'`. Newer versions of libvirt have no format node for a raw disk.
 * libvirt-switch.ts moves these disks to our exports and back.
 */

import { formatOfLayerName } from "../../../protocol/layers.ts";
import { NodeError } from "../../errors/errors.ts";
import type { BlockInfo, BlockNodeInfo, ImageInfo } from "./commands.ts";
import type { Qcow2Nodes } from "./qcow2-nodes.ts";
import type { QmpClient } from "./qmp-client.ts";
import { vbdNode } from "./vbd-nodes.ts";

export type NamedNode = BlockNodeInfo & { "node-name": string };

export type LibvirtDisk = {
  /** The device's name in libvirt, such as `vda`. */
  name: string;
  /** The disk's place in the VM's list of disks. Our nodes are named by it. */
  index: number;
  /** The path by which QEMU finds the guest's device. */
  device: string;
  /** libvirt's node, which gives the device the bytes of the file. */
  node: NamedNode;
  /** libvirt's node for `copy_on_read`. */
  filter: NamedNode | undefined;
  /** Our node above libvirt's, if it exists. */
  upper: BlockNodeInfo | undefined;
  /** True if the guest uses our node now. */
  isOnUpper: boolean;
  /** True if the guest's I/O goes through our export now. */
  isOnExport: boolean;
  /** The `file` of the node that the guest uses: the disk's file, or our export. */
  usedFile: string;
  /** For a qcow2 image: libvirt's node for the format, which the device uses. `node` is the one for the file. */
  format: NamedNode | undefined;
  /** For a qcow2 image with a backing layer: the name of libvirt's node for that layer. */
  backing: string | undefined;
};

export type Vbd = { name: string; path?: string; exportName: string; isQcow2?: true };

/** QEMU's block nodes and devices, and the disks that were found among them. */
export type BlockGraph = {
  nodes: readonly BlockNodeInfo[];
  devices: readonly BlockInfo[];
  disks: LibvirtDisk[];
  /** The disks that libvirt has detached, or has given another file, format or backing file. */
  lost: Vbd[];
};

/** By the disks' names: options of libvirt's format nodes that can only be read from the VM's XML. */
export type FormatOptions = ReadonlyMap<string, Qcow2Nodes["options"]>;

/** QEMU's drivers that only pass requests on to the node below. */
const FILTERS = ["copy-on-read", "copy-before-write", "mirror_top", "throttle"];

/** Finds the disks by the paths of their files or devices, in the given order. */
export async function readGraph(qmp: QmpClient, vbds: readonly Vbd[]): Promise<BlockGraph> {
  const [nodes, devices] = await Promise.all([
    qmp.execute("query-named-block-nodes", { flat: true }),
    qmp.execute("query-block"),
  ]);
  const found = await Promise.all(
    vbds.map((vbd, index) => findDisk(qmp, { nodes, devices }, { ...vbd, index })),
  );
  const lost = vbds.filter((_, index) => found[index] === undefined);
  return { nodes, devices, disks: found.filter((disk) => disk !== undefined), lost };
}

/** Like `readGraph`, but throws FILE_UNUSABLE if a disk is lost. */
export async function libvirtDisks(qmp: QmpClient, vbds: readonly Vbd[]): Promise<LibvirtDisk[]> {
  return allDisksOf(await readGraph(qmp, vbds));
}

/** Throws FILE_UNUSABLE if a disk is lost. */
export function allDisksOf({ disks, lost: [lost] }: BlockGraph): LibvirtDisk[] {
  if (lost !== undefined) throw changedDisk(lost);
  return disks;
}

export function changedDisk({ name, path = name }: Vbd): NodeError {
  const reason = `libvirt has detached the disk ${name}, or has changed its files`;
  return new NodeError("FILE_UNUSABLE", { path, reason, remedy: "run the command again" });
}

async function findDisk(
  qmp: QmpClient,
  { nodes, devices }: Pick<BlockGraph, "nodes" | "devices">,
  { name, path, exportName, isQcow2, index }: Vbd & { index: number },
): Promise<LibvirtDisk | undefined> {
  const upper = isQcow2 ? undefined : nodeNamed(nodes, vbdNode(index));
  const onUpper = upper && devices.find(({ inserted }) => inserted?.["node-name"] === upper["node-name"]);
  // A file has two nodes if it was detached while we had locked it, and attached again. The newer one counts.
  for (const storage of storageNodesOf(nodes, path)) {
    const top = nodeNamed(nodes, storage["node-name"].replace(/storage$/, "format")) ?? storage;
    const device = (onUpper ?? devices.find((one) => writesTo(one, top)))?.qdev;
    // A node is read-only below an external snapshot.
    if (device === undefined || top.ro || (top.drv === "qcow2") !== (isQcow2 ?? false)) continue;
    const backing = await backingNodeOf(qmp, nodes, top);
    if (!hasOnlyLayers(top, backing)) continue;
    const usedFile = (onUpper === undefined ? top : upper!).file;
    return {
      name,
      index,
      device: device.replace(/\/virtio-backend$/, ""),
      node: isQcow2 ? storage : top,
      filter: nodeNamed(nodes, `libvirt-CoR-${name}`),
      upper,
      isOnUpper: onUpper !== undefined,
      isOnExport: usedFile.includes(exportName),
      usedFile,
      format: isQcow2 && top,
      backing,
    };
  }
  return undefined;
}

/** True if the device uses this node, directly or through filters. */
function writesTo({ inserted }: BlockInfo, node: NamedNode): boolean {
  if (inserted === undefined || !FILTERS.includes(inserted.drv))
    return inserted?.["node-name"] === node["node-name"];
  let image: ImageInfo | undefined = inserted.image;
  while (image !== undefined && FILTERS.includes(image.format)) image = image["backing-image"];
  return image?.filename === node.image.filename;
}

/** False if the image has a backing file that is not a layer. Such a file would not migrate. */
function hasOnlyLayers(format: BlockNodeInfo, backing: string | undefined): boolean {
  const named = format.image["backing-filename"];
  return backing === undefined ? named === undefined : formatOfLayerName(named ?? "") !== undefined;
}

export function nodeNamed(nodes: readonly BlockNodeInfo[], name: string | undefined): NamedNode | undefined {
  return nodes.find((node): node is NamedNode => name !== undefined && node["node-name"] === name);
}

/** Returns libvirt's nodes for the file at `path`, the newest first. */
function storageNodesOf(nodes: readonly BlockNodeInfo[], path: string | undefined): NamedNode[] {
  const numberOf = ({ "node-name": name = "" }: BlockNodeInfo): number =>
    Number(/^libvirt-(\d+)-storage$/.exec(name)?.[1]);
  return nodes
    .filter((node): node is NamedNode => numberOf(node) >= 0 && node.image.filename === path)
    .sort((one, other) => numberOf(other) - numberOf(one));
}

/** Returns libvirt's node for the format of the qcow2 image at `path`; undefined if QEMU has no such image open. */
export function formatNodeOf(
  nodes: readonly BlockNodeInfo[],
  path: string | undefined,
): BlockNodeInfo | undefined {
  const [storage] = storageNodesOf(nodes, path);
  const above = storage?.["node-name"]?.replace(/storage$/, "format");
  return nodes.find((one) => one["node-name"] === above && one.drv === "qcow2");
}

/** Returns the name of the node that holds the backing file of a qcow2 image; undefined if it has none. */
export async function backingNodeOf(
  qmp: Pick<QmpClient, "execute">,
  nodes: readonly BlockNodeInfo[],
  format: BlockNodeInfo,
): Promise<string | undefined> {
  if (format.backing_file === undefined) return undefined;
  const names = nodes
    .filter(({ file }) => file === format.backing_file)
    .map((node) => node["node-name"] ?? "");
  const uppers = names.filter(
    (name) => !name.endsWith("storage") || !names.includes(name.replace(/storage$/, "format")),
  );
  if (uppers.length === 1) return uppers[0];
  // Several disks share this backing file. Only QEMU's block graph tells which node is this disk's.
  const graph = await qmp.execute("x-debug-query-block-graph");
  const ids = graph.nodes.filter(({ name }) => name === format["node-name"]).map(({ id }) => id);
  const edge = graph.edges.find(({ parent, name }) => ids.includes(parent) && name === "backing");
  return graph.nodes.find(({ id }) => id === edge?.child)?.name;
}

/** Removes our dirty bitmaps, which track the guest's writes. */
export async function removeTrackers(qmp: QmpClient): Promise<void> {
  for (const info of await qmp.execute("query-named-block-nodes", { flat: true })) {
    for (const { name = "" } of info["dirty-bitmaps"] ?? []) {
      const bitmap = { node: info["node-name"] ?? "", name };
      if (name.startsWith("sojourn-")) await qmp.execute("block-dirty-bitmap-remove", bitmap);
    }
  }
}

/** True for a node of a received VM that has not run yet. Always false before QEMU 10, which does not report this. */
export function isInactive({ active }: BlockNodeInfo): boolean {
  return active === false;
}
