/** Ends a VM in Xen, and waits until it is gone. */

import { setTimeout as pause } from "node:timers/promises";
import type { Log } from "../../system/log.ts";
import { HypervisorError } from "../errors.ts";
import type { Xl } from "./xl.ts";

const TIMEOUT_MS = 60_000;
const POLL_MS = 500;

export type RemovalDeps = {
  xl: Pick<Xl, "list" | "find" | "destroy">;
  log: Pick<Log, "info" | "warn"> | undefined;
  /** Fails the VM's disk requests that wait for our exports. Missing if its devices are to be kept. */
  refuse?: (() => Promise<void>) | undefined;
};

/** Throws HYPERVISOR_PROCESS_FAILED if Xen does not let go of the VM. */
export async function removeDomain({ xl, log, refuse }: RemovalDeps, id: string): Promise<void> {
  const domains = (await xl.list()).filter(({ uuid }) => uuid === id);
  for (const { domid } of domains) {
    // Another xl process may have removed the VM first. That is no error: the VM only has to be gone.
    await xl
      .destroy(domid)
      .catch((error: unknown) => log?.warn("xl could not destroy a VM", { domain: id, error }));
  }
  const isThere = async (): Promise<boolean> => (await xl.find(id)) !== undefined;
  if (domains.length === 0 || !(await isThere())) return;
  if (refuse !== undefined) {
    // The VM is dead, but waits for requests that its exports no longer answer.
    await refuse();
    const deadline = performance.now() + TIMEOUT_MS;
    while (performance.now() < deadline && (await isThere())) await pause(POLL_MS);
  }
  if (await isThere()) {
    const reason = "Xen still lists the VM after destroying it; see `xl list` and `xl dmesg`";
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }
}
