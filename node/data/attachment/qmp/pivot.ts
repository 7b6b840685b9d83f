/**
 * Switches a guest's disks in QEMU to another file, device or export while the guest runs. QEMU waits for requests in
 * flight, and the guest's next request goes to the new node. One `blockdev-reopen` switches all disks or none.
 */

import { NodeError } from "../../../errors/errors.ts";
import type { BlockdevOptions } from "../../../hypervisors/qmp/commands.ts";
import { QmpError } from "../../../hypervisors/qmp/errors.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import { isChildOf } from "../../../hypervisors/qmp/vbd-nodes.ts";

/**
 * The switch of one disk. `reopened`: the new options of the upper node, whose `file` names its new child node.
 * `child`: the options of the child node, if it has to be created.
 */
export type Pivot = { vbd: number; reopened: BlockdevOptions; child?: BlockdevOptions };

/**
 * Switches all disks, or none. Throws QMP_ERROR if QEMU refuses: nothing has changed then. Throws QMP_CLOSED if the
 * connection broke: the result is unknown. `confirm` is called when the new nodes are open, and may refuse them.
 */
export async function pivot(qmp: QmpClient, pivots: readonly Pivot[], confirm?: () => void): Promise<void> {
  const options = pivots.map(({ reopened }) => reopened);
  const children = pivots.flatMap(({ child }) => child ?? []);
  try {
    await Promise.all(children.map((child) => qmp.execute("blockdev-add", child)));
    confirm?.();
    await qmp.execute("blockdev-reopen", { options });
  } catch (error) {
    // QEMU runs commands in order, so these removals come after any `blockdev-add` still in progress. Removing a
    // missing node only fails.
    await Promise.all(children.map(({ "node-name": name = "" }) => remove(qmp, name)));
    throw error;
  }
  await removeOthers(qmp, pivots);
}

/** Removes the nodes that the guest used before the switch, also those left by an earlier process of the daemon. */
async function removeOthers(qmp: QmpClient, pivots: readonly Pivot[]): Promise<void> {
  try {
    for (const { "node-name": name = "" } of await qmp.execute("query-named-block-nodes", { flat: true })) {
      if (pivots.some(({ vbd, reopened }) => isChildOf(name, vbd) && name !== reopened.file))
        await remove(qmp, name);
    }
  } catch {
    // Ignore the error: the switch itself has succeeded, and a lost connection is reported elsewhere.
  }
}

async function remove(qmp: QmpClient, name: string): Promise<void> {
  await qmp.execute("blockdev-del", { "node-name": name }).catch(() => undefined);
}

/**
 * Turns QEMU's error about a file that another process has locked into VBD_BUSY. Returns any other error unchanged.
 * `name`: what QEMU calls the file at `path`.
 */
export function busyError(error: unknown, files: readonly { path: string; name: string }[]): unknown {
  if (!(error instanceof QmpError) || error.detail.code !== "QMP_ERROR") return error;
  const { description } = error.detail;
  if (!/Failed to get ("\w+"|shared "\w+") lock|Failed to lock/.test(description)) return error;
  const all = files.map(({ path }) => path).join(", ");
  const vbd = files.find(({ name }) => description.includes(`[${name}]`))?.path ?? all;
  return new NodeError("VBD_BUSY", { vbd, holder: "another process, which holds QEMU's lock on it" });
}
