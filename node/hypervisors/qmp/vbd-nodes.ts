/**
 * Names and describes the block nodes through which a guest's disk reaches its data in QEMU. The hypervisor code and
 * the attachment both use them.
 *
 *     guest's device ── vbd0 (raw, stays) ──▶ vbd0-… (our NBD export, or the native file or device)
 *
 * The device, the dirty bitmaps and the name stay with the upper node; only the node below it (its child) is replaced
 * while the guest runs. Every child has a new name, because the old one exists until nothing uses it any more. In a
 * QEMU that another program started, the upper node may have another name, but our children are named in the same
 * way.
 */

import { randomBytes } from "node:crypto";
import type { BlockdevOptions } from "./commands.ts";
import type { QmpClient } from "./qmp-client.ts";

/** QEMU holds the guest's requests for this long while the daemon is away; after that they fail. */
const RECONNECT_DELAY_S = 7 * 24 * 3600;

/**
 * The name of the QEMU node that the guest's device uses for the disk with this index. QEMU limits node names to 31
 * characters.
 */
export function vbdNode(index: number): string {
  return `vbd${index}`;
}

/** Returns a new name for a node that will lie below `node`. */
export function childNode(node: string): string {
  return `${node}-${randomBytes(5).toString("hex")}`;
}

/** True if `childNode` has made this name for the disk with this index. */
export function isChildOf(name: string, index: number): boolean {
  return /-[0-9a-f]{10}$/.test(name) && name.slice(0, -11) === vbdNode(index);
}

/** True if the VM still uses placeholders; an earlier process of the daemon may have received it. */
export async function hasPlaceholders(client: QmpClient): Promise<boolean> {
  const nodes = await client.execute("query-named-block-nodes", { flat: true });
  // A disk's upper node only passes requests on to the node below it, and QEMU describes that lower node in `file`: by
  // its file's name, or, if it has no file, by its options. A placeholder has the driver `null-co`.
  return nodes.some((node) => node["node-name"] === vbdNode(0) && node.file.includes('"null-co"'));
}

/** A new name for a node that temporarily holds a copy of a dirty bitmap. */
export function mapNode(): string {
  return `sojourn-map-${randomBytes(5).toString("hex")}`;
}

export function isMapNode(name: string): boolean {
  return name.startsWith("sojourn-map-");
}

/**
 * Options of a disk's upper node, which stays while the node `child` below it is swapped. `blockdev-reopen` needs all
 * of them, because it resets every option that is left out.
 */
export function upperOptions(node: string, child: string): BlockdevOptions {
  return {
    driver: "raw",
    "node-name": node,
    file: child,
    "read-only": false,
    discard: "unmap",
    cache: { direct: false, "no-flush": false },
  };
}

/** Options of the block node below a disk's upper node, if the guest's I/O is to go through our NBD export. */
export function exportOptions(
  name: string,
  { socketPath, exportName }: { socketPath: string; exportName: string },
): BlockdevOptions {
  return {
    driver: "nbd",
    "node-name": name,
    server: { type: "unix", path: socketPath },
    export: exportName,
    "reconnect-delay": RECONNECT_DELAY_S,
    discard: "unmap",
    cache: { direct: false, "no-flush": false },
  };
}

/**
 * Options of the block node below a disk's upper node, if QEMU is to use the file or device directly. The page cache
 * stays on, so that our server sees the guest's earlier writes when it exports the file later. With `keepsSpace`, the
 * guest's discards free no space of the file.
 */
export function nativeOptions(
  name: string,
  { path, isDevice, keepsSpace = false }: { path: string; isDevice: boolean; keepsSpace?: boolean },
): BlockdevOptions {
  return {
    driver: isDevice ? "host_device" : "file",
    "node-name": name,
    filename: path,
    locking: "auto",
    aio: "threads",
    discard: keepsSpace ? "ignore" : "unmap",
    cache: { direct: false, "no-flush": false },
  };
}
