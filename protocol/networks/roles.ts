/** Decides which hosts of a network link with each other, and which one is the gateway (NETWORKS.md). */

import type { HostId } from "../messages.ts";
import type { HostPart, NetworkView, Part } from "./records.ts";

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

export function needsLinks(part: Part): boolean {
  return part.obstacle === undefined && (part.wantsLinks || isExit(part));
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
  return (oldest ?? able.find(({ host, wantsLinks }) => wantsLinks && liveness.isActive(host)))?.host;
}
