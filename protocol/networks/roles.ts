/** Decides which hosts of a network link with each other, and which one is the gateway (NETWORKS.md). */

import type { HostId } from "../messages.ts";
import type { HostPart, Lease, NetworkView, Obstacle, Part } from "./records.ts";

/**
 * `isActive`: the host's daemon answers. `isThere`: the daemon answers or the link to the host is up. A host still
 * forwards frames while its daemon is down, so it keeps its role.
 */
export type Liveness = { isActive(host: HostId): boolean; isThere(host: HostId): boolean };

export function isTied({ lan, obstacle, noExit }: Part): boolean {
  return lan !== undefined && obstacle === undefined && noExit === undefined;
}

/** Whether guests reach the outside through the host: it bridges to the LAN, or it is the gateway. */
export function isExit(part: Part): boolean {
  return isTied(part) || part.gatewaySinceMs !== undefined;
}

/** Whether the host has lost its LAN, but cannot be untied: with a link, the cable's return would close a loop. */
export function isStranded({ lan, definition, noExit }: Part): boolean {
  return lan?.bridge === definition.name && noExit !== undefined;
}

/** Returns why the host lacks the network, its tie, or could not be the gateway even if it ran a VM. */
export function hindranceOf({ obstacle, noExit }: Part): Obstacle | undefined {
  return obstacle ?? (noExit?.isUnasked ? undefined : noExit);
}

export function needsLinks(part: Part): boolean {
  return part.obstacle === undefined && !isStranded(part) && (part.wantsLinks || isExit(part));
}

/** A gateway lets guests into its host's own LAN, so a replica is not enough. It stays while its VMs are off. */
export function mayBeGateway({ isAttached, guests = [], gatewaySinceMs }: Part): boolean {
  return isAttached || guests.some(({ isRunning }) => isRunning || gatewaySinceMs !== undefined);
}

/** Whether another host has a better way out than `self`, whose own has a fault. */
export function hasStandIn(
  { definition, parts }: NetworkView,
  { self, isTotal }: { self: HostId; isTotal: boolean },
  { isActive }: Liveness,
): boolean {
  const isAble = (part: Part): boolean =>
    definition.subnet === undefined ? isTied(part) : needsLinks(part) && part.noExit === undefined;
  // A host that does not probe its router may lack it just as well.
  const isBetter = ({ exitFault, router }: Part): boolean =>
    isTotal ? !exitFault?.isTotal : exitFault === undefined && router !== undefined;
  return parts.some((part) => part.host !== self && isActive(part.host) && isAble(part) && isBetter(part));
}

/** Returns the smallest MTU that a host has in the LAN; undefined if none says. */
export function lanMtuOf({ parts }: NetworkView): number | undefined {
  const mtus = parts.flatMap(({ lan, mtu }) => (lan && mtu) ?? []);
  return mtus.length === 0 ? undefined : Math.min(...mtus);
}

/** Returns the leases of the host that became the gateway last; undefined if no record has any. */
export function latestLeases({ parts }: NetworkView): readonly Lease[] | undefined {
  return parts
    .filter(({ leases }) => leases !== undefined)
    .sort((a, b) => (b.gatewaySinceMs ?? 0) - (a.gatewaySinceMs ?? 0))[0]?.leases;
}

/** Returns the hosts with which `self` links, if it needs links. */
export function peersOf({ parts }: NetworkView, self: HostId): HostId[] {
  const isSelfTied = parts.some((part) => part.host === self && isTied(part));
  // Never link two hosts that are both tied to the LAN: that would make a loop.
  const isPeer = (part: HostPart): boolean =>
    part.host !== self && needsLinks(part) && !(isSelfTied && isTied(part));
  return parts.filter(isPeer).map(({ host }) => host);
}

/**
 * Chooses the gateway host. A reachable gateway stays, because a change breaks the guests' outside connections. Only a
 * host with links may take over: without links, it could not tell a dead host from a dead daemon.
 */
export function gatewayOf({ definition, parts }: NetworkView, liveness: Liveness): HostId | undefined {
  if (definition.subnet === undefined) return undefined;
  const able = parts.filter(({ obstacle, noExit }) => obstacle === undefined && noExit === undefined);
  const [oldest] = able
    .filter(({ host, gatewaySinceMs }) => gatewaySinceMs !== undefined && liveness.isThere(host))
    .sort((a, b) => a.gatewaySinceMs! - b.gatewaySinceMs!);
  const willing = able.filter(({ host, wantsLinks }) => wantsLinks && liveness.isActive(host));
  return (oldest ?? willing.find(({ isAttached }) => isAttached) ?? willing[0])?.host;
}
