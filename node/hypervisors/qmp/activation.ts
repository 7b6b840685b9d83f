/**
 * Activates the block nodes of a received guest that stays paused. QEMU may put that off until the guest runs. Until
 * then the nodes take no writes, and QEMU before version 10 crashes at the guest's next migration.
 */

import { rmSync } from "node:fs";
import { join } from "node:path";
import { ignoreRefusal, type QmpClient } from "./qmp-client.ts";

/** Idempotent. `folder`: where QEMU may create a socket. */
export async function activateAll(qmp: QmpClient, folder: string): Promise<void> {
  const nodes = await qmp.execute("query-named-block-nodes", { flat: true });
  if (nodes.some(({ active }) => active !== undefined))
    return void (await qmp.execute("blockdev-set-active", { active: true }));
  // An older QEMU has no such command, but activates a node when it exports it.
  const path = join(folder, "sojourn-activation");
  // Ignore the refusal: no server runs, unless an earlier process of the daemon has died here.
  await qmp.execute("nbd-server-stop").catch(ignoreRefusal);
  await qmp.execute("nbd-server-start", { addr: { type: "unix", data: { path } } });
  try {
    for (const [index, { "node-name": node = "" }] of nodes.entries()) {
      const name = `sojourn-activation-${index}`;
      await qmp.execute("block-export-add", { type: "nbd", id: name, "node-name": node, name });
    }
  } finally {
    await qmp.execute("nbd-server-stop");
    rmSync(path, { force: true });
  }
}
