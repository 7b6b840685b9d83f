/**
 * A QEMU may have to start before it can use our exports. It then starts on other disks: on empty placeholders if the
 * VM is being received, or, for Xen, on the files of the virtual disks. The code here moves the QEMU to our exports
 * afterwards, if possible before the memory arrives. All disks are moved in one step, because a frozen guest may be
 * waiting for it.
 */

import type { VbdAttachment } from "./hypervisor.ts";
import { formatOptions, layerOptions, ownQcow2Nodes } from "./qmp/qcow2-nodes.ts";
import type { QmpClient } from "./qmp/qmp-client.ts";
import { childNode, exportOptions, upperOptions, vbdNode } from "./qmp/vbd-nodes.ts";

/**
 * Returns the name of the QEMU node that serves as placeholder for a disk. The other nodes below a disk's node have
 * random numbers in their names, but never this number.
 */
export function placeholderNode(index: number): string {
  return `${vbdNode(index)}-0000000000`;
}

/**
 * Moves QEMU from the placeholders to our exports; the VM must be stopped. The placeholders stay, unused: to delete
 * one, QEMU would wait for all requests, also for a read of a block that the source still has to send. `nodes`: names
 * of the disks' upper nodes, if they are not `vbd0`, `vbd1` and so on. QEMU opens a qcow2 image here, and may write to
 * it, so the VM must be this host's by then.
 */
export async function leavePlaceholders(
  client: QmpClient,
  vbds: readonly VbdAttachment[],
  nodes: readonly string[] = vbds.map((_, index) => vbdNode(index)),
): Promise<void> {
  const pairs = vbds.map((vbd, index) => ({ vbd, node: nodes[index]!, child: childNode(vbdNode(index)) }));
  await Promise.all(pairs.map(({ vbd, child }) => client.execute("blockdev-add", exportOptions(child, vbd))));
  const options = await Promise.all(
    pairs.map(async ({ vbd, node, child }, index) =>
      upperOptions(node, vbd.isQcow2 ? await openQcow2(client, { vbd, index, child }) : child),
    ),
  );
  if (options.length > 0) await client.execute("blockdev-reopen", { options });
}

/** Opens the qcow2 image on the block node `child`, and returns the name of the new format node. */
async function openQcow2(
  client: QmpClient,
  { vbd: { layers = [] }, index, child }: { vbd: VbdAttachment; index: number; child: string },
): Promise<string> {
  const nodes = ownQcow2Nodes(index, layers.length > 0);
  const added = [
    ...(nodes.backing ? [layerOptions(nodes.backing, layers)] : []),
    formatOptions(nodes, child),
  ];
  // Ignore the errors: the nodes exist only if an earlier attempt was interrupted.
  const removed = added
    .toReversed()
    .map(({ "node-name": name = "" }) =>
      client.execute("blockdev-del", { "node-name": name }).catch(() => undefined),
    );
  await Promise.all([...removed, ...added.map((options) => client.execute("blockdev-add", options))]);
  return nodes.format;
}
