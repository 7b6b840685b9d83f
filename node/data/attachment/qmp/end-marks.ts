/**
 * Shows that a raw disk was made smaller, even if it has its size again (POINTS.md §22.11). QEMU reports no resize, and
 * cuts a disk's dirty bitmaps with the disk. So each raw disk has a disabled bitmap, `sojourn-end-<size>`, in which only
 * the last block is marked. Only a cut clears that mark.
 *
 * A qcow2 image needs none: QEMU writes to its tables when it shrinks.
 */

import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { NbdClient } from "../../../../storage/nbd/client.ts";
import { allDone } from "../../../../storage/queues.ts";
import type { BlockNodeInfo, TransactionAction } from "../../../hypervisors/qmp/commands.ts";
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
  const unmarked = nodes.filter((info) => info.image["virtual-size"] > 0 && !hasEndMark(info));
  if (unmarked.length === 0) return;
  for (const info of unmarked) {
    for (const { name } of marksOf(info))
      await qmp.execute("block-dirty-bitmap-remove", { node: info["node-name"]!, name });
  }
  // No command sets a bit. So write to empty nodes of the same sizes, and copy their bitmaps.
  const marks = unmarked.map(({ "node-name": node = "", image: { "virtual-size": size } }) => {
    return { node, size, name: `${PREFIX}${size}`, holder: mapNode() };
  });
  await withServer(qmp, { ...options, holders: marks.map(({ holder }) => holder) }, async (server) => {
    const added = marks.flatMap(({ holder, size, name }) => [
      qmp.execute("blockdev-add", { driver: "null-co", "node-name": holder, size }),
      qmp.execute("block-dirty-bitmap-add", { node: holder, name, granularity }),
    ]);
    await allDone([...added, server.start()]);
    for (const { holder } of marks) {
      const exported = { id: exportIdOf(holder), "node-name": holder, name: holder, writable: true };
      await qmp.execute("block-export-add", { type: "nbd", ...exported });
    }
    for (const { holder, size } of marks) {
      const client = await NbdClient.connect({ unixPath: server.path }, { exportName: holder });
      const last = (blockCountOf(size) - 1) * BLOCK_SIZE_BYTES;
      await client.write(last, new Uint8Array(size - last)).finally(() => client.disconnect());
    }
    const actions = marks.flatMap(({ node, name, holder }): TransactionAction[] => [
      { type: "block-dirty-bitmap-add", data: { node, name, granularity, disabled: true } },
      { type: "block-dirty-bitmap-merge", data: { node, target: name, bitmaps: [{ node: holder, name }] } },
    ]);
    await qmp.execute("transaction", { actions });
  });
}

function marksOf(info: BlockNodeInfo): { name: string; count: number }[] {
  return (info["dirty-bitmaps"] ?? []).flatMap(({ name = "", count }) =>
    name.startsWith(PREFIX) ? [{ name, count }] : [],
  );
}
