/** Records that another program, such as libvirt, has started a VM that was off, and announces it to other hosts. */

import { messageOf } from "../../../protocol/errors.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Hypervisor } from "../../hypervisors/hypervisor.ts";
import type { GuestEndDeps } from "./guest-end.ts";

export type GuestStartDeps = Omit<GuestEndDeps, "migrations"> & {
  hypervisors: ReadonlyMap<string, Pick<Hypervisor, "manager" | "status">>;
  migrations: Pick<GuestEndDeps["migrations"], "outgoing" | "incoming">;
};

/** libvirt does not tell Sojourn of a start, so its VMs that are off are checked at this interval. */
const POLL_EVERY_MS = 30_000;

/** Checks regularly for VMs that such a program has started. Returns a function that stops the checks. */
export function watchGuestStarts(deps: GuestStartDeps): () => void {
  if (![...deps.hypervisors.values()].some(({ manager }) => manager !== undefined)) return () => undefined;
  let isLooking = false;
  const look = async (): Promise<void> => {
    if (isLooking) return;
    isLooking = true;
    try {
      for (const record of await deps.metadata.domains.list())
        if (mayHaveStarted(record, deps)) await noteStart(record.id, deps);
    } catch {
      // Ignore the error: it means that the metadata has been closed, because the daemon stops.
    } finally {
      isLooking = false;
    }
  };
  const timer = setInterval(() => void look(), POLL_EVERY_MS);
  timer.unref();
  return () => clearInterval(timer);
}

/** Changes nothing if the VM is off, or if only Sojourn starts it. Never rejects. */
export async function noteStart(id: string, deps: GuestStartDeps): Promise<void> {
  try {
    await deps.domains.exclusive(id, () => note(id, deps));
  } catch (error) {
    const reason = messageOf(error);
    deps.log.warn("the start of a guest could not be recorded", { domain: id, reason });
  }
}

function mayHaveStarted({ owner, state, hypervisor }: DomainRecord, deps: GuestStartDeps): boolean {
  return owner === deps.self && isOffState(state) && deps.hypervisors.get(hypervisor)?.manager !== undefined;
}

async function note(id: string, deps: GuestStartDeps): Promise<void> {
  const { metadata, domains, hypervisors, migrations, changed } = deps;
  const record = await metadata.domains.get(id);
  if (record === undefined || !mayHaveStarted(record, deps)) return;
  // Skip a VM that migrates. The start makes its migration fail, and the next check then records the start.
  if (migrations.outgoing(id) !== undefined || migrations.incoming(id) !== undefined) return;
  if ((await hypervisors.get(record.hypervisor)?.status(id))?.state !== "running") return;
  // The open attachment belongs to an earlier guest that has ended.
  await domains.vbds.close(id);
  const fitting = await domains.fitIfPossible(record);
  // Opening the disks starts the tracking of the guest's writes.
  await domains.vbds.open(fitting);
  await metadata.journal.commit({ domain: { ...fitting, state: "running" } });
  changed(id);
}
