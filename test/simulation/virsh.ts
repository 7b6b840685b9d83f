/**
 * A person who types commands of `virsh` at any moment. `destroy` and `managedsave` end a guest, and the daemon answers `resume` of a
 * frozen guest by ending it, too. `start` and `migrate` meet libvirt's hook, which lets a domain start only on its owner, with all
 * its blocks, while no migration of its memory runs. `undefine` changes nothing: the person defines the domain again.
 */

import { isBeforeHandover } from "../../protocol/source.ts";
import type { Host } from "./daemon.ts";
import type { Workload } from "./workload.ts";

/** Ends the host's guest, and tells the migrations that cannot go on without it. Returns false if nothing has happened. */
export function destroyGuest({ hypervisor, daemon, ownsDomain }: Host, workload: Workload): boolean {
  if (hypervisor.domain === undefined || !daemon?.isReady || !daemon.process.alive) return false;
  // The content model cannot tell what becomes of writes that a guest leaves unanswered.
  if (!workload.isQuiet) return false;
  hypervisor.end();
  if (ownsDomain) workload.died();
  const lost = { type: "failed", code: "HYPERVISOR_FAILED", reason: "the guest has ended" } as const;
  for (const source of daemon.sources.values()) if (isBeforeHandover(source.state)) source.post(lost);
  for (const destination of daemon.destinations.values()) destination.guestEnded(lost);
  return true;
}

/** Whether libvirt's hook lets `virsh start` through. */
export function mayStart({ ownsDomain, daemon, hypervisor }: Host): boolean {
  if (!ownsDomain || hypervisor.domain !== undefined || !daemon?.isReady || !daemon.process.alive)
    return false;
  return daemon.vbds?.isNothingMissing === true && daemon.isBusy("") === undefined;
}
