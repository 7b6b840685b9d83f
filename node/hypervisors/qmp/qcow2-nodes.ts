/**
 * The block nodes of a disk that is a qcow2 image. QEMU's node for the format stays, with its caches. Only the node
 * below it is exchanged, so our exports and our dirty bitmaps see the bytes of the file.
 *
 *     device ── (vbd0, raw) ── format node ──▶ storage node (the file), or our NBD export
 *
 * The storage node has the dirty bitmaps, so it stays at least until they have been read.
 */

import type { LowerFile } from "../backing-chain.ts";
import type { BlockdevOptions } from "./commands.ts";
import { vbdNode } from "./vbd-nodes.ts";

/**
 * `backing`: the node of the image's first layer. `options`: all options of the format node that `blockdev-reopen` would
 * otherwise reset.
 */
export type Qcow2Nodes = {
  format: string;
  storage: string;
  backing?: string | undefined;
  options: Readonly<Record<string, unknown>>;
};

/** Returns the block nodes of the disk with this index in a QEMU that Sojourn has started. */
export function ownQcow2Nodes(index: number, hasLayers = false): Qcow2Nodes {
  const node = vbdNode(index);
  // No lazy refcounts: they leave an image inconsistent until QEMU closes it, and we kill QEMU after its guest powers off.
  const options = { discard: "unmap", "lazy-refcounts": false, cache: { direct: false, "no-flush": false } };
  return {
    format: `${node}-qcow2`,
    storage: `${node}-file`,
    ...(hasLayers && { backing: `${node}-layer` }),
    options,
  };
}

/** Returns the options of the read-only node `name` for an image's backing chain. `layers` must not be empty. */
export function layerOptions(name: string, layers: readonly LowerFile[]): BlockdevOptions {
  const nodeOf = ([layer, ...lower]: readonly LowerFile[]): BlockdevOptions => ({
    driver: layer!.format,
    "read-only": true,
    file: { driver: "file", filename: layer!.path, "read-only": true },
    ...(layer!.format === "qcow2" && { backing: lower.length === 0 ? null : nodeOf(lower) }),
  });
  return { ...nodeOf(layers), "node-name": name };
}

/** Options of the format node above `child`. `backing` is always set, so QEMU ignores the name in the header. */
export function formatOptions({ format, backing, options }: Qcow2Nodes, child: string): BlockdevOptions {
  return {
    ...options,
    driver: "qcow2",
    "node-name": format,
    file: child,
    backing: backing ?? null,
    "read-only": false,
  };
}
