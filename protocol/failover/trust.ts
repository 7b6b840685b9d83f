/**
 * Decides which hosts may send claims and invitations for a failover group (FAILOVER.md §23.10). The state machine trusts
 * every claim that it is given. So the driver drops the requests and invitations that these rules refuse, as if the
 * network had lost them.
 */

import type { HostId } from "../messages.ts";
import { type Claim, compareClaims, compareGuards, type Guard, isMajority, partiesOf } from "./claim.ts";
import { isGuarded, isOver } from "./guard.ts";
import type { Facts, GuardState } from "./state.ts";

/** The VM's placement, as its host has published it to the cluster. */
export type Published = {
  readonly host: HostId;
  readonly replicas: readonly HostId[];
  /** No other host claims the VM, and its former host has had time to object. */
  readonly isUndisputed: boolean;
};

export type Knowledge = Pick<Facts, "journal" | "copies"> & {
  readonly nowMs: number;
  readonly published: Published | undefined;
  readonly invitation: { readonly guard: Pick<Guard, "born" | "number">; readonly by: HostId } | undefined;
};

/** Whether `from` is trusted to send `claim`. If so, this host answers, and accepts the claim if it is newer. */
export function mayTell(
  state: GuardState,
  { from, claim }: { from: HostId; claim: Claim },
  knows: Knowledge,
): boolean {
  if (from === state.self) return true;
  const known = state.record?.claim;
  // Any host may learn that a failover group has ended. A claim that is not newer changes nothing here.
  if (known?.wish === "ended" && compareClaims(claim, known) <= 0) return true;
  if (isUnguardedOwner(state, knows)) return false;
  // Keep trusting the hosts of an ended group: an election is possible until a majority has confirmed the end.
  if (known !== undefined && compareGuards(claim.guard, known.guard) === 0 && partiesOf(known).includes(from))
    return true;
  const { invitation, published } = knows;
  const isInvited = invitation !== undefined && compareGuards(invitation.guard, claim.guard) === 0;
  // Accept a poll from a replica's host: the owner may have been lost before its first request reached this voter.
  if (isInvited && (from === invitation.by || published?.replicas.includes(from) === true)) return true;
  return mayBeginGuard(state, from, knows);
}

/** Whether `from` may invite this host to a failover group, or tell it of a group that it does not know yet. */
export function mayBeginGuard(state: GuardState, from: HostId, knows: Knowledge): boolean {
  const { journal, published, nowMs } = knows;
  const known = state.record?.claim;
  if (isUnguardedOwner(state, knows)) return false;
  if (from === journal?.owner || from === known?.owner) return true;
  if (known !== undefined && known.wish !== "ended") {
    if (partiesOf(known).includes(from)) return true;
    // While the owner asks for leases, no host outside the failover group can have the VM.
    if (journal?.owner === state.self || nowMs < state.boundUntilMs) return false;
  }
  if (published === undefined) return journal === undefined && known === undefined;
  return published.host === from && published.isUndisputed;
}

/**
 * Whether an owner with no record of a failover group should accept `claim` from `hosts`. This happens if its data
 * folder was restored from before failover was enabled; accepting puts the VM back under its lease. `hosts` must be a
 * majority of the voters, and include a replica host known to this host's journal.
 */
export function isVouchedFor(
  state: GuardState,
  { claim, hosts }: { claim: Claim; hosts: readonly HostId[] },
  knows: Knowledge,
): boolean {
  const known = state.record?.claim;
  if (!isUnguardedOwner(state, knows) || claim.owner !== state.self) return false;
  if (known !== undefined && compareGuards(claim.guard, known.guard) <= 0) return false;
  return isMajority(claim.guard, hosts) && hosts.some((host) => knows.copies.includes(host));
}

/** Whether this host owns the VM and runs it without a lease. Only this host itself can then begin a failover group. */
export function isUnguardedOwner(state: GuardState, facts: Pick<Facts, "journal">): boolean {
  return facts.journal?.owner === state.self && (!isGuarded(state) || isOver(state, facts));
}
