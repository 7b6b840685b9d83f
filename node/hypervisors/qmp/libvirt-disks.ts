/**
 * The disks of a VM that libvirt started. libvirt names its block nodes, and goes on using them. So they stay, and the
 * guest's device uses a node of ours only while its I/O goes through our exports. Afterwards QEMU's nodes are again
 * exactly as libvirt has set them up.
 *
 *     device ── libvirt-1-format        ⇄        device ── vbd0 (raw) ──▶ our NBD export
 *                                                libvirt-1-format (unused, and still open)
 *
 * A qcow2 image needs no node of ours. Its format node stays with the device, and gets our export instead of the file:
 *
 *     device ── libvirt-1-format (qcow2) ──▶ libvirt-1-storage   ⇄   our NBD export
 */

import { formatOfLayerName } from "../../../protocol/layers.ts";
import type { BlockdevOptions, BlockNodeInfo } from "./commands.ts";
import { formatOptions, type Qcow2Nodes } from "./qcow2-nodes.ts";
import type { QmpClient } from "./qmp-client.ts";
import { childNode, exportOptions, upperOptions, vbdNode } from "./vbd-nodes.ts";

export type LibvirtDisk = {
  /** The path by which QEMU finds the guest's device. */
  device: string;
  /** libvirt's node, which gives the device the bytes of the file. */
  node: BlockNodeInfo & { "node-name": string };
  /** Our node above libvirt's, if it exists. */
  upper: BlockNodeInfo | undefined;
  /** True if the guest uses our node now. */
  isOnUpper: boolean;
  /** For a qcow2 image: libvirt's node for the format, which the device uses. `node` is the one for the file. */
  format?: BlockNodeInfo & { "node-name": string };
  /** For a qcow2 image on a layer: the name of libvirt's node for that. */
  backing?: string;
};

type Vbd = { name: string; path?: string; exportName: string; isQcow2?: true };

/** By the disks' names: options of libvirt's format nodes that can only be read from the VM's XML. */
export type FormatOptions = ReadonlyMap<string, Qcow2Nodes["options"]>;

const LIBVIRTS = /^libvirt-\d+-(format|storage)$/;

/** Finds the disks by the paths of their files or devices, in the given order. Throws if QEMU lacks one. */
export async function libvirtDisks(qmp: QmpClient, vbds: readonly Vbd[]): Promise<LibvirtDisk[]> {
  const [nodes, devices] = await Promise.all([
    qmp.execute("query-named-block-nodes", { flat: true }),
    qmp.execute("query-block"),
  ]);
  const disks = vbds.map(async ({ path, isQcow2 = false }, index) => {
    const theirs = nodes.filter(
      ({ "node-name": name = "", image }) => LIBVIRTS.test(name) && image.filename === path,
    );
    const storage = theirs.find((one) => one["node-name"]!.endsWith("storage"));
    const format = formatNodeOf(nodes, path);
    if (storage !== undefined && isQcow2 !== (format !== undefined))
      throw new Error(`the domain's QEMU uses ${path} in another format than before`);
    if (storage !== undefined && format !== undefined)
      return qcow2Disk(storage, format, await backingNodeOf(qmp, nodes, format));
    // Older versions of libvirt have a node for the format above the one for the file. The guest then uses that.
    const node = theirs.find((one) => one["node-name"]!.endsWith("format")) ?? theirs[0];
    const upper = nodes.find((one) => one["node-name"] === vbdNode(index));
    const used = (name: string | undefined): string | undefined =>
      devices.find(({ inserted }) => name !== undefined && inserted?.["node-name"] === name)?.qdev;
    const onUpper = used(upper?.["node-name"]);
    const device = onUpper ?? used(node?.["node-name"]);
    if (node === undefined || device === undefined) throw new Error(`the domain's QEMU has no disk ${path}`);
    return {
      device: device.replace(/\/virtio-backend$/, ""),
      node: { ...node, "node-name": node["node-name"]! },
      upper,
      isOnUpper: onUpper !== undefined,
    };
  });
  return Promise.all(disks);
}

/** Returns libvirt's node for the format of the qcow2 image at `path`; undefined if QEMU has no such image open. */
export function formatNodeOf(
  nodes: readonly BlockNodeInfo[],
  path: string | undefined,
): BlockNodeInfo | undefined {
  const storage = nodes.find(
    ({ "node-name": name = "", image }) => /^libvirt-\d+-storage$/.test(name) && image.filename === path,
  );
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
  // Several disks lie on the same file. Only QEMU's graph tells which node belongs to this one.
  const graph = await qmp.execute("x-debug-query-block-graph");
  const ids = graph.nodes.filter(({ name }) => name === format["node-name"]).map(({ id }) => id);
  const edge = graph.edges.find(({ parent, name }) => ids.includes(parent) && name === "backing");
  return graph.nodes.find(({ id }) => id === edge?.child)?.name;
}

function qcow2Disk(storage: BlockNodeInfo, format: BlockNodeInfo, backing: string | undefined): LibvirtDisk {
  const named = format.image["backing-filename"];
  const isOnLayer = backing !== undefined && formatOfLayerName(named ?? "") !== undefined;
  // Refuse any other backing file, which would not move. `formatOptions` would make a snapshot's base image writable.
  if (format.ro || (!isOnLayer && (named ?? backing) !== undefined))
    throw new Error(`${storage.image.filename} is one of several files of a disk`);
  return {
    device: "",
    upper: undefined,
    isOnUpper: false,
    ...(backing !== undefined && { backing }),
    node: { ...storage, "node-name": storage["node-name"]! },
    format: { ...format, "node-name": format["node-name"]! },
  };
}

/** Per disk: its nodes, if it is a qcow2 image. */
export function qcow2NodesOf(
  disks: readonly LibvirtDisk[],
  vbds: readonly Vbd[],
  formats: FormatOptions,
): (Qcow2Nodes | undefined)[] {
  return disks.map(({ node, format, backing }, index) => {
    if (format === undefined) return undefined;
    const options = {
      ...formats.get(vbds[index]!.name),
      cache: { direct: format.cache.direct, "no-flush": format.cache["no-flush"] },
      "detect-zeroes": format.detect_zeroes,
    };
    return { format: format["node-name"], storage: node["node-name"], backing, options };
  });
}

/** Puts our nodes between the devices and libvirt's nodes. The guest still uses its own files. */
export async function putUpperNodes(qmp: QmpClient, disks: readonly LibvirtDisk[]): Promise<void> {
  for (const [index, { device, node, upper, isOnUpper, format }] of disks.entries()) {
    if (format !== undefined) continue;
    const name = vbdNode(index);
    if (upper === undefined) await qmp.execute("blockdev-add", upperOptions(name, node["node-name"]));
    if (!isOnUpper) await qmp.execute("qom-set", { path: device, property: "drive", value: name });
  }
}

/**
 * Connects a received VM that has not run yet to our exports. Our node is created directly on the export, not above
 * libvirt's node: that one is inactive until the VM runs, and QEMU allows no active node above an inactive one.
 */
export async function connectVbds(
  qmp: QmpClient,
  vbds: readonly Vbd[],
  { socketPath, formats }: { socketPath: string; formats: FormatOptions },
): Promise<void> {
  const disks = await libvirtDisks(qmp, vbds);
  const qcow2 = qcow2NodesOf(disks, vbds, formats);
  await Promise.all(
    disks.map(async ({ device, upper, isOnUpper }, index) => {
      const name = vbdNode(index);
      const { file: _file, ...options } = upperOptions(name, "");
      const child = childNode(name);
      const file = exportOptions(child, { socketPath, exportName: vbds[index]!.exportName });
      const nodes = qcow2[index];
      if (nodes !== undefined) {
        await qmp.execute("blockdev-add", file);
        await qmp.execute("blockdev-reopen", { options: [formatOptions(nodes, child)] });
        return;
      }
      if (upper === undefined) await qmp.execute("blockdev-add", { ...options, driver: "raw", file });
      if (!isOnUpper) await qmp.execute("qom-set", { path: device, property: "drive", value: name });
    }),
  );
}

/**
 * Lets the guest use libvirt's nodes again, and removes ours. `formats`: the options with which the format nodes of qcow2
 * images use their files.
 */
export async function takeUpperNodes(
  qmp: QmpClient,
  disks: readonly LibvirtDisk[],
  formats: readonly BlockdevOptions[],
): Promise<void> {
  const uppers = disks.flatMap(({ upper, ...disk }, index) =>
    upper === undefined ? [] : [{ ...disk, name: vbdNode(index) }],
  );
  const options = [...formats, ...uppers.map(({ name, node }) => upperOptions(name, node["node-name"]))];
  if (options.length > 0) await qmp.execute("blockdev-reopen", { options });
  for (const { device, name, node, isOnUpper } of uppers) {
    if (isOnUpper)
      await qmp.execute("qom-set", { path: device, property: "drive", value: node["node-name"] });
    await qmp.execute("blockdev-del", { "node-name": name });
  }
  const nodes = await qmp.execute("query-named-block-nodes", { flat: true });
  const left = nodes.filter(({ "node-name": name = "" }) => /^vbd\d+-[0-9a-f]{10}$/.test(name));
  // Ignore errors: QEMU deletes some of these nodes by itself.
  await Promise.allSettled(
    left.map(({ "node-name": name = "" }) => qmp.execute("blockdev-del", { "node-name": name })),
  );
}

/** Activates those of libvirt's nodes that have been inactive since the VM was received. */
export async function activate(qmp: QmpClient, disks: readonly LibvirtDisk[]): Promise<void> {
  for (const { node, upper, format } of disks) {
    if (isInactive(node) && (upper ?? format) !== undefined)
      await qmp.execute("blockdev-set-active", { "node-name": node["node-name"], active: true });
  }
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
