/**
 * Reads QEMU's dirty bitmaps. QEMU shows their content only to NBD clients, so they are copied to an empty block
 * node, which QEMU then exports:
 *
 *     vbd0 ┄ bitmaps ──merge──▶ an empty node's bitmap ──QEMU's NBD server──▶ block status ──▶ BlockBitmap
 *
 * The guest's own node is never exported: its device allows no second user, and QEMU 7.2 can crash when the NBD
 * client of such a node disconnects (an assertion in `nbd_blockdev_client_closed`).
 */

import { randomBytes } from "node:crypto";
import { closeSync, rmSync } from "node:fs";
import { join } from "node:path";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { NbdClient } from "../../../../storage/nbd/client.ts";
import { allDone } from "../../../../storage/queues.ts";
import { QmpError } from "../../../hypervisors/qmp/errors.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import { isMapNode, mapNode } from "../../../hypervisors/qmp/vbd-nodes.ts";
import { descriptorCalls } from "../../../system/descriptors.ts";

/**
 * The bitmaps of one of QEMU's block nodes, `node`; their union is read. They are disabled, so they record no further
 * writes.
 */
export type DisabledBitmaps = { node: string; bitmaps: readonly string[]; sizeBytes: number };

/**
 * `socketFolder`: where a temporary socket may be created. `isGuarded`: QEMU runs in a sandbox and cannot create the
 * socket. This process then creates it and passes its descriptor to QEMU.
 */
export type ReadingOptions = { socketFolder: string; isGuarded?: boolean };

const MERGED = "merged";
const EXPORT_PREFIX = "sojourn-";
/** The name by which QEMU refers to the server's socket, if this process has created the socket. */
const SOCKET_NAME = "sojourn-map";
/**
 * At most this many bytes of a disk are asked for in one NBD request, because the request's length field has only 32
 * bits.
 */
const STATUS_BYTES_MAX = 1 << 30;
const FLAG_DIRTY = 1;

/** Reads QEMU's dirty bitmaps and leaves them unchanged. */
export function readBitmaps(
  qmp: QmpClient,
  sources: readonly DisabledBitmaps[],
  options: ReadingOptions,
): Promise<BlockBitmap[]> {
  const maps = sources.map((source) => ({ ...source, holder: mapNode() }));
  return withServer(qmp, { ...options, holders: maps.map(({ holder }) => holder) }, async (server) => {
    // QEMU runs the commands in order, so send them all at once.
    await allDone([...maps.flatMap((map) => merge(qmp, map)), server.start()]);
    await allDone(maps.map(({ holder }) => addExport(qmp, holder)));
    const bitmaps: BlockBitmap[] = [];
    for (const { holder, sizeBytes } of maps) {
      bitmaps.push(await readExport(server.path, { name: holder, sizeBytes }));
    }
    return bitmaps;
  });
}

/** Runs `work`, which starts QEMU's NBD server and exports the empty nodes `holders`. Removes both afterwards. */
export async function withServer<T>(
  qmp: QmpClient,
  { socketFolder, isGuarded = false, holders: ours }: ReadingOptions & { holders: readonly string[] },
  work: (server: { path: string; start(): Promise<void> }) => Promise<T>,
): Promise<T> {
  const socketPath = join(socketFolder, `map-${randomBytes(5).toString("hex")}`);
  try {
    return await work({ path: socketPath, start: () => startServer(qmp, { path: socketPath, isGuarded }) });
  } finally {
    const exports = await qmp.execute("query-block-exports").catch(() => []);
    // QEMU has only one NBD server. Stop it only if our exports are on it: if another program has started the server,
    // QEMU has refused our exports.
    const isOurs = ours.every((holder) => exports.some((one) => one["node-name"] === holder));
    // A killed process may have left such nodes too.
    const nodes = await qmp.execute("query-named-block-nodes", { flat: true }).catch(() => []);
    const holders = nodes.map((node) => node["node-name"] ?? "").filter(isMapNode);
    await Promise.allSettled([
      ...(isOurs ? [qmp.execute("nbd-server-stop")] : []),
      ...holders.map((holder) => qmp.execute("blockdev-del", { "node-name": holder })),
    ]);
    rmSync(socketPath, { force: true });
  }
}

/** Adds an empty block node of the same size to QEMU, with one bitmap that is the union of the given ones. */
function merge(
  qmp: QmpClient,
  { node, bitmaps, sizeBytes, holder }: DisabledBitmaps & { holder: string },
): Promise<unknown>[] {
  const granularity = BLOCK_SIZE_BYTES;
  return [
    qmp.execute("blockdev-add", {
      driver: "null-co",
      "node-name": holder,
      size: sizeBytes,
      "read-zeroes": true,
      // Otherwise QEMU would refuse to take or load an internal snapshot, because this node cannot store one.
      "read-only": true,
    }),
    qmp.execute("block-dirty-bitmap-add", { node: holder, name: MERGED, granularity, disabled: true }),
    qmp.execute("block-dirty-bitmap-merge", {
      node: holder,
      target: MERGED,
      bitmaps: bitmaps.map((name) => ({ node, name })),
    }),
  ];
}

export function exportIdOf(holder: string): string {
  return `${EXPORT_PREFIX}${holder}`;
}

function addExport(qmp: QmpClient, holder: string): Promise<unknown> {
  return qmp.execute("block-export-add", {
    type: "nbd",
    id: exportIdOf(holder),
    "node-name": holder,
    name: holder,
    bitmaps: [MERGED],
  });
}

/**
 * Starts QEMU's NBD server, of which there can be only one. If a server runs already and has only exports of ours, an
 * earlier process of the daemon has left it there: stop it, and start a new one.
 */
async function startServer(
  qmp: QmpClient,
  { path, isGuarded }: { path: string; isGuarded: boolean },
): Promise<void> {
  const start = isGuarded ? () => startOnDescriptor(qmp, path) : () => startAt(qmp, path);
  try {
    await start();
  } catch (error) {
    if (!(error instanceof QmpError) || error.code !== "QMP_ERROR") throw error;
    // Do not stop the NBD server during a backup job of libvirt, even if it has no exports yet: libvirt adds them next.
    const isBackingUp = (await qmp.execute("query-jobs")).some(({ type }) => type === "backup");
    if (isBackingUp || (await isServerTaken(qmp))) throw error;
    await qmp.execute("nbd-server-stop");
    await start();
  }
}

/** True if QEMU's NBD server has exports of another program. No bitmap can be read then. */
export async function isServerTaken(qmp: QmpClient): Promise<boolean> {
  const exports = await qmp.execute("query-block-exports");
  return exports.some(({ type, id }) => type === "nbd" && !id.startsWith(EXPORT_PREFIX));
}

function startAt(qmp: QmpClient, path: string): Promise<unknown> {
  return qmp.execute("nbd-server-start", { addr: { type: "unix", data: { path } } });
}

async function startOnDescriptor(qmp: QmpClient, path: string): Promise<void> {
  rmSync(path, { force: true });
  const fd = descriptorCalls()!.listenAt(path);
  try {
    // QEMU runs the commands in order, so do not wait between them.
    await allDone([
      qmp.executeWith(fd, "getfd", { fdname: SOCKET_NAME }),
      qmp.execute("nbd-server-start", { addr: { type: "fd", data: { str: SOCKET_NAME } } }),
    ]);
  } finally {
    closeSync(fd);
  }
}

async function readExport(
  unixPath: string,
  { name, sizeBytes }: { name: string; sizeBytes: number },
): Promise<BlockBitmap> {
  const context = `qemu:dirty-bitmap:${MERGED}`;
  const client = await NbdClient.connect({ unixPath }, { exportName: name, contexts: [context] });
  try {
    const bitmap = new BlockBitmap(blockCountOf(sizeBytes));
    for (let at = 0; at < sizeBytes; ) {
      const answer = await client.blockStatus(at, Math.min(STATUS_BYTES_MAX, sizeBytes - at));
      const extents = answer.get(context);
      if (extents === undefined || extents.length === 0)
        throw new Error("QEMU does not report its dirty bitmap");
      for (const { length, flags } of extents) {
        if ((flags & FLAG_DIRTY) !== 0) addBytes(bitmap, { offset: at, length });
        at += length;
      }
    }
    return bitmap;
  } finally {
    await client.disconnect();
  }
}

function addBytes(bitmap: BlockBitmap, { offset, length }: { offset: number; length: number }): void {
  const start = Math.floor(offset / BLOCK_SIZE_BYTES);
  const end = Math.min(bitmap.blockCount, Math.ceil((offset + length) / BLOCK_SIZE_BYTES));
  bitmap.addRange(start, end - start);
}
