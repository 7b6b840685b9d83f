/**
 * The block nodes of a disk that is a qcow2 image. QEMU's node for the format stays, with its caches. Only the node
 * below it is exchanged, so our exports and our dirty bitmaps see the bytes of the file.
 *
 *     device ── (vbd0, raw) ── format node ──▶ storage node (the file), or our NBD export
 *
 * The storage node has the dirty bitmaps, so it stays at least until they have been read.
 */

import type { BlockdevOptions } from "./commands.ts";
import { vbdNode } from "./vbd-nodes.ts";

/** `options`: all options of the format node that `blockdev-reopen` would otherwise reset. */
export type Qcow2Nodes = { format: string; storage: string; options: Readonly<Record<string, unknown>> };

/** Returns the block nodes of the disk with this index in a QEMU that Sojourn has started. */
export function ownQcow2Nodes(index: number): Qcow2Nodes {
  const node = vbdNode(index);
  // No lazy refcounts: they leave an image inconsistent until QEMU closes it, and we kill QEMU after its guest powers off.
  const options = { discard: "unmap", "lazy-refcounts": false, cache: { direct: false, "no-flush": false } };
  return { format: `${node}-qcow2`, storage: `${node}-file`, options };
}

/** Options of the format node above `child`. With `backing: null`, QEMU opens no backing file, whatever the image says. */
export function formatOptions({ format, options }: Qcow2Nodes, child: string): BlockdevOptions {
  return { ...options, driver: "qcow2", "node-name": format, file: child, backing: null, "read-only": false };
}
