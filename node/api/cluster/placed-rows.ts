/** Shows VMs on other hosts in the form that the control API returns. The data comes from what these hosts publish. */

import type { Placement } from "../../../protocol/placement.ts";
import { onMembers } from "../../../storage/metadata/known-copies.ts";
import type { DomainRow, DomainRowState, ReplicaSummary } from "../../contract/api.ts";
import type { HostMembership } from "../../control/membership/host-membership.ts";
import type { DomainView } from "../../control/placement/host-placements.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf, type Names } from "../names.ts";

type Twins = Names & { membership: Pick<HostMembership, "isTwice"> };

/** The state that the VM's host last reported; `unknown` if that host is dead or no longer a member. */
export function placedState(
  { membership }: { membership: Pick<HostMembership, "statusOf" | "isMember"> },
  { host, state }: Placement,
): DomainRowState {
  const status = membership.statusOf(host);
  if (status === "dead" || status === "left" || !membership.isMember(host)) return "unknown";
  switch (state) {
    case "stopped":
      return "shutoff";
    case "gone":
      return "unknown";
    default:
      return state;
  }
}

/** Returns the row's field `lastState` if the VM's host is silent. */
export function lastStateOf(
  parts: { membership: Pick<HostMembership, "statusOf" | "isMember"> },
  placement: Placement,
): Pick<DomainRow, "lastState"> {
  const { state } = placement;
  return placedState(parts, placement) === "unknown"
    ? { lastState: state === "stopped" ? "shutoff" : state }
    : {};
}

/**
 * Returns the age of this host's information about a remote VM. Hosts publish each change at once, so for a live host
 * this is the time since its last message.
 */
export function placedAgeSeconds(
  { membership }: { membership: Pick<HostMembership, "statusOf" | "heardAtMs"> },
  { host, timeMs }: Placement,
): number {
  const saidSeconds = (Date.now() - timeMs) / 1000;
  const heardAtMs = membership.statusOf(host) === "alive" ? membership.heardAtMs(host) : undefined;
  const heardSeconds = heardAtMs === undefined ? saidSeconds : (performance.now() - heardAtMs) / 1000;
  return Math.max(0, Math.min(saidSeconds, heardSeconds));
}

export function placedReplicas(
  names: Pick<ApiDeps, "self" | "hostName" | "peers" | "membership">,
  { replicas, generation: present }: Placement,
): ReplicaSummary[] {
  return onMembers(replicas, names.membership).map(({ host, generation, atMs, dirtyBlocks }) => ({
    hostName: hostNameOf(names, host),
    generation,
    ageSeconds: Math.max(0, (Date.now() - atMs) / 1000),
    // Only a recovery point can be of the current generation, so such a copy is a replica. The VM's host counts dirty
    // blocks only for left-over copies.
    ...(generation === present ? { kind: "replica" } : dirtyBlocks !== undefined && { kind: "left-over" }),
    ...(dirtyBlocks === undefined ? {} : { dirtyBlocks }),
  }));
}

/**
 * Lists the hosts that say they have the VM, if there are several. Two daemons that run with the same host's key count
 * as two, because both have the VM.
 */
export function conflictOf(names: Twins, { claim, others }: DomainView): Pick<DomainRow, "conflict"> {
  const twin = names.membership.isTwice(claim.host) ? [claim] : [];
  if (others.length + twin.length === 0) return {};
  const conflict = [claim, ...twin, ...others].map(({ host, generation }) => ({
    host,
    hostName: hostNameOf(names, host),
    generation,
  }));
  return { conflict };
}
