/** Connects a VM's disks again, whose connections ended with an earlier process of the daemon. */

import { setTimeout as pause } from "node:timers/promises";
import { backOffMs } from "../../../protocol/back-off.ts";
import type { XenDisks } from "./xen-vbds.ts";

const AGAIN_MS = { min: 100, max: 2000 } as const;

/**
 * Retries until the exports are there, and then resolves with true. Resolves with false if the disks are gone, or
 * `isWanted` returns false.
 */
export async function reconnect(disks: XenDisks, isWanted: () => boolean): Promise<boolean> {
  for (let failures = 0; isWanted() && disks.areThere; failures++) {
    const isDone = await disks.switchToExports().then(
      () => true,
      () => false,
    );
    if (isDone) return true;
    await pause(backOffMs(failures, { firstMs: AGAIN_MS.min, maxMs: AGAIN_MS.max }));
  }
  return false;
}
