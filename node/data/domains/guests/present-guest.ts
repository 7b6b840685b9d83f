/**
 * Keeps a VM's open disks in sync with its current guest process. Between two checks, another program may have ended
 * the guest, replaced its files, and started a new guest.
 */

import { isOffState } from "../../../../protocol/travelling-state.ts";
import { hasMigration } from "../../../../storage/metadata/journal-queries.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { type Hypervisor, hasEnded } from "../../../hypervisors/hypervisor.ts";
import type { HostVbds } from "../disks/host-vbds.ts";
import { type FitOptions, fitRecord, type GrowthDeps } from "../disks/vbd-growth.ts";
import type { Jobs } from "../jobs.ts";

/** The methods of `HostDomains` that this needs. */
type Domains = {
  jobs: Jobs;
  vbds: HostVbds;
  hypervisor(kind: string): Hypervisor;
  mine(id: string): Promise<DomainRecord>;
  store(changes: { domain: DomainRecord }): Promise<void>;
  closeLeft(record: DomainRecord): Promise<void>;
};

/** See `HostDomains.fit`. */
export async function fitToGuest(
  domains: Domains,
  deps: GrowthDeps,
  known: DomainRecord,
  options: FitOptions = {},
): Promise<DomainRecord> {
  const { vbds } = domains;
  const { id } = known;
  if (domains.jobs.isMoving(id)) return known;
  if (isInLine(domains, known) || (await hasMigration(deps.metadata, "holdsOwnDisks", id)))
    return fitRecord(domains, deps, known, options);
  const hypervisor = domains.hypervisor(known.hypervisor);
  const status = await hypervisor.status(id);
  if (hasEnded(status)) await domains.closeLeft(known);
  if (status.state !== "running" && status.state !== "suspended")
    return fitRecord(domains, deps, known, options);
  const isManaged = hypervisor.manager !== undefined;
  const isOfOther = isManaged ? isOfOtherGuest(vbds, known) : vbds.guestFiles(id)?.isOutdated;
  if (isOfOther) await vbds.abandon(known, "its guest was restarted");
  const isStarted = isManaged && isOffState(known.state);
  try {
    const record = await fitRecord(domains, deps, known, { acceptsDevices: true });
    // Opening the disks starts the tracking of the guest's writes.
    await vbds.open(record);
    // libvirt's QEMU cannot be moved to our exports and back without its files' names: see `guardedHolding`.
    if (isManaged) vbds.guestFiles(id)?.refuseDisplaced();
    return isStarted ? { ...record, state: "running" } : record;
  } finally {
    // Record the start even if the disks cannot be opened: a running VM's replica must not count as up to date.
    if (isStarted) await domains.store({ domain: { ...(await domains.mine(id)), state: "running" } });
  }
}

/** True if the disks are known to need no opening or closing. Does not query the hypervisor. */
export function isInLine(
  domains: Pick<Domains, "vbds" | "hypervisor">,
  record: DomainRecord,
  displacements = domains.vbds.displacements(record.id),
): boolean {
  const { vbds } = domains;
  const files = vbds.guestFiles(record.id);
  if (displacements.length > 0) return false;
  if (domains.hypervisor(record.hypervisor).manager === undefined) return files?.isOutdated !== true;
  return files !== undefined && !isOfOtherGuest(vbds, record);
}

/** True if the open disks do not match the guest that is running now. */
function isOfOtherGuest(vbds: HostVbds, { id, state }: DomainRecord): boolean {
  const files = vbds.guestFiles(id);
  if (files === undefined) return false;
  const isNative = vbds.attachment(id)?.isNative === true;
  return isOffState(state) || files.isOutdated || (isNative && !files.keepsDisplaced);
}
