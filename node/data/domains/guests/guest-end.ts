/** Records that a guest has ended (it powered off, panicked or lost its process), and announces it to other hosts. */

import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../../protocol/errors.ts";
import { type Hypervisor, isOff } from "../../../hypervisors/hypervisor.ts";
import type { DataDeps } from "../../deps.ts";
import type { HostDomains } from "../host-domains.ts";

/** The migration methods that are needed when a guest ends. */
type RunningMigrations = {
  /** The ids of all VMs that are leaving or arriving. */
  readonly moving: readonly string[];
  outgoing(domain: string): { isOff: boolean; settled: Promise<unknown>; guestEnded(): void } | undefined;
  incoming(domain: string): object | string | undefined;
  recheck(domain: string): Promise<void>;
};

export type GuestEndDeps = DataDeps<"self" | "metadata" | "log" | "changed"> & {
  domains: HostDomains;
  migrations: RunningMigrations;
};

/**
 * Guests that an earlier process of this daemon has started end without an event: they are checked at this interval.
 */
const POLL_EVERY_MS = 30_000;
/**
 * Migrating VMs are checked more often, unless their hypervisor reports ends itself. Until the end of its guest is
 * recorded, such a VM can neither migrate nor be started.
 */
const POLL_MOVING_EVERY_MS = 3_000;
/** A killed process still seems to exist for a moment, so check again after this delay. */
const AGAIN_MS = 100;
const TRIES_MAX = 10;
/** How long a command waits for a silent guest that may just be dying. */
const DYING_MAX_MS = 10_000;

/** Checks regularly for guests that ended without an event. Returns a function that stops the checks. */
export function watchGuestEnds(deps: GuestEndDeps): () => void {
  const looking = new Set<string>();
  const look = (domain: string): void => {
    if (looking.has(domain)) return;
    looking.add(domain);
    void noteEnd(domain, deps).finally(() => looking.delete(domain));
  };
  /** Rejects when the metadata has been closed, because the daemon stops. */
  const lookAtMoving = async (): Promise<void> => {
    for (const domain of deps.migrations.moving) {
      const record = await deps.metadata.domains.get(domain);
      if (record && deps.domains.hypervisor(record.hypervisor).tellsEnds !== true) look(domain);
    }
  };
  const timers = [
    setInterval(() => deps.domains.vbds.attached.forEach(look), POLL_EVERY_MS),
    setInterval(() => void lookAtMoving().catch(() => undefined), POLL_MOVING_EVERY_MS),
  ];
  for (const timer of timers) timer.unref();
  return () => timers.forEach(clearInterval);
}

/**
 * Call this whenever a guest may have ended. Changes nothing if it still runs or was ended on purpose. Never rejects.
 */
export async function noteEnd(domain: string, deps: GuestEndDeps): Promise<void> {
  try {
    for (let left = TRIES_MAX; left > 0; left--) {
      await endMigration(domain, deps);
      if (await deps.domains.exclusive(domain, () => note(domain, deps))) {
        return await deps.migrations.recheck(domain);
      }
      await pause(AGAIN_MS);
    }
  } catch (error) {
    const reason = messageOf(error);
    deps.log.warn("the shutdown of a guest could not be recorded", { domain, reason });
  }
}

/** True if the guest has ended for certain, and is not about to reboot. */
export async function hasGuestEnded(
  hypervisor: Pick<Hypervisor, "status">,
  domain: string,
): Promise<boolean> {
  for (const endMs = performance.now() + DYING_MAX_MS; performance.now() < endMs; await pause(AGAIN_MS)) {
    const { state, isSilent } = await hypervisor.status(domain);
    if (!isSilent) return isOff(state);
  }
  return false;
}

/** Call this when a guest runs again after a pause. Never rejects. */
export async function noteResume(domain: string, deps: GuestEndDeps): Promise<void> {
  // Ignore the error: the next regular check notices the resume too.
  const record = await deps.metadata.domains.get(domain).catch(() => undefined);
  if (record?.state === "suspended") await noteEnd(domain, deps);
}

/**
 * Cancels the migration of a guest that has ended, because nothing is left to move. After the handover this changes
 * nothing: the VM runs at the destination, and only the frozen guest that stayed behind has ended here.
 */
async function endMigration(id: string, { metadata, domains, migrations }: GuestEndDeps): Promise<void> {
  const outgoing = migrations.outgoing(id);
  const record = outgoing && (await metadata.domains.get(id));
  if (outgoing === undefined || outgoing.isOff || record === undefined) return;
  const { state, isSilent } = await domains.hypervisor(record.hypervisor).status(id);
  // Check the files too: the state may be that of a new guest, started after ours ended.
  const hasEnded = domains.vbds.guestFiles(id)?.isOutdated || (!isSilent && isOff(state));
  if (!hasEnded) return;
  outgoing.guestEnded();
  await outgoing.settled;
}

/**
 * Notes the guest's end in the VM's record. Returns false if the caller has to try again: the hypervisor does not
 * answer, or the VM migrates. In a migration, the handover writes the same record, with the new owner.
 */
async function note(
  id: string,
  { self, metadata, domains, migrations, changed }: GuestEndDeps,
): Promise<boolean> {
  // Read this before the record: the start-up check takes no lock, and may store a crash while the hypervisor is asked.
  const haveBegun = domains.startUp.haveBegun && domains.startUp.postponed(id) === undefined;
  const record = await metadata.domains.get(id);
  if (record?.owner !== self || (record.state !== "running" && record.state !== "suspended")) return true;
  const status = await domains.hypervisor(record.hypervisor).status(id);
  const { state, isSilent } = status;
  if (isSilent) return false;
  // Another program, such as `virsh`, has resumed a guest that had arrived paused. A migration notes that itself.
  if (state === "running" && record.state === "suspended" && migrations.outgoing(id) === undefined) {
    await metadata.journal.commit({ domain: { ...record, state } });
    changed(id);
  }
  if (!isOff(state)) return true;
  if (migrations.outgoing(id) !== undefined) return false;
  // Leave a VM whose disks are not open yet to the checks at the daemon's start, or to its migration.
  const isEarly = !haveBegun || migrations.incoming(id) !== undefined;
  if (isEarly && domains.vbds.attachment(id) === undefined) return true;
  const ended = state === "crashed" || domains.startUp.isPending(id) ? "crashed" : "stopped";
  await domains.vbds.noteEnd(record, status);
  await metadata.journal.commit({ domain: { ...record, state: ended } });
  changed(id);
  return true;
}
