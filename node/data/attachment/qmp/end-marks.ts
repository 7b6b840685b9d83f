/**
 * Shows that a raw disk was made smaller, even if it has its size again (POINTS.md §22.11). QEMU reports no resize, and
 * cuts a disk's dirty bitmaps with the disk. So each raw disk has a disabled bitmap, `sojourn-end-<size>`, in which only
 * the last block is marked. Only a cut clears that mark.
 *
 * A qcow2 image needs none: QEMU writes to its tables when it shrinks.
 */

import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { NbdClient } from "../../../../storage/nbd/client.ts";
import { allDone } from "../../../../storage/turns.ts";
import type { BlockNodeInfo } from "../../../hypervisors/qmp/commands.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import { mapNode } from "../../../hypervisors/qmp/vbd-nodes.ts";
import { exportIdOf, type ReadingOptions, withServer } from "./bitmap-reader.ts";

const PREFIX = "sojourn-end-";
const granularity = BLOCK_SIZE_BYTES;

/** True if the node was made smaller since `markEnds`. */
export function wasCut(info: BlockNodeInfo): boolean {
  return marksOf(info).some(({ count }) => count === 0);
}

/** True if the node has a mark at its present end, so it has neither shrunk nor grown since `markEnds`. */
export function hasEndMark(info: BlockNodeInfo): boolean {
  return marksOf(info).some(
    ({ name, count }) => name === `${PREFIX}${info.image["virtual-size"]}` && count > 0,
  );
}

/** Gives each node a mark at its present end, unless it has one. Rejects while another program has QEMU's NBD server. */
export async function markEnds(
  qmp: QmpClient,
  nodes: readonly BlockNodeInfo[],
  options: ReadingOptions,
): Promise<void> {
  for (const info of nodes) {
    const [node, size] = [info["node-name"]!, info.image["virtual-size"]];
    const name = `${PREFIX}${size}`;
    if (size === 0 || hasEndMark(info)) continue;
    for (const mark of marksOf(info))
      await qmp.execute("block-dirty-bitmap-remove", { node, name: mark.name });
    // No command sets a bit. So write to an empty node of the same size, and copy its bitmap.
    const holder = mapNode();
    await withServer(qmp, { ...options, holders: [holder] }, async (server) => {
      await allDone([
        qmp.execute("blockdev-add", { driver: "null-co", "node-name": holder, size }),
        qmp.execute("block-dirty-bitmap-add", { node: holder, name, granularity }),
        server.start(),
      ]);
      const exported = { id: exportIdOf(holder), "node-name": holder, name: holder, writable: true };
      await qmp.execute("block-export-add", { type: "nbd", ...exported });
      const client = await NbdClient.connect({ unixPath: server.path }, { exportName: holder });
      const last = (blockCountOf(size) - 1) * BLOCK_SIZE_BYTES;
      await client.write(last, new Uint8Array(size - last)).finally(() => client.disconnect());
      await qmp.execute("transaction", {
        actions: [
          { type: "block-dirty-bitmap-add", data: { node, name, granularity, disabled: true } },
          {
            type: "block-dirty-bitmap-merge",
            data: { node, target: name, bitmaps: [{ node: holder, name }] },
          },
        ],
      });
    });
  }
}

function marksOf(info: BlockNodeInfo): { name: string; count: number }[] {
  return (info["dirty-bitmaps"] ?? []).flatMap(({ name = "", count }) =>
    name.startsWith(PREFIX) ? [{ name, count }] : [],
  );
}
