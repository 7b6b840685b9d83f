/** Asks a running QEMU whether it would refuse to migrate its guest. It would say so only after the disks were copied. */

import { immovable } from "../errors.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";

const OFFLINE = "shut the guest down, and migrate it while it is off";

/** Throws HYPERVISOR_IMMOVABLE. */
export async function refuseBlocked(client: QmpClient): Promise<void> {
  const { "blocked-reasons": reasons = [] } = await client.execute("query-migrate");
  if (reasons.length > 0) {
    const remedy = reasons.some((reason) => reason.includes("invtsc"))
      ? "turn the CPU feature invtsc off, or give the VM a fixed TSC frequency, and start it again"
      : "remove the named devices from the VM";
    throw immovable(
      `its QEMU says that it cannot be migrated: ${reasons.join("; ")}`,
      `${remedy}; or ${OFFLINE}`,
    );
  }
}

/** Like `refuseBlocked`, but also refuses a guest that cannot migrate only in its present state. */
export async function refuseBlockedNow(client: QmpClient): Promise<void> {
  await refuseBlocked(client);
  if ((await client.execute("query-status")).status !== "postmigrate") return;
  const reason = "its guest has been paused since an earlier migration, and QEMU begins no other one";
  throw immovable(reason, "resume the guest for a moment, and pause it again");
}
