/** Describes the cluster's networks for `network list`, `status` and the page. */

import { toType } from "../../../protocol/command-text.ts";
import type { HostPart, NetworkView, Obstacle } from "../../../protocol/networks/records.ts";
import { fixedLeasesOf, portText } from "../../../protocol/networks/reservations.ts";
import { hindranceOf, isExit, isTied } from "../../../protocol/networks/roles.ts";
import type { FixedAddress, NetworkGuest, NetworkHost, NetworkLink, NetworkRow } from "../../contract/api.ts";
import type { LinkState } from "../../control/switch/link-plan.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { cutOffAt, guestRows, type Sight } from "./guest-rows.ts";

export function networkRows(deps: ApiDeps): NetworkRow[] {
  return deps.networks.all().map((network) => networkRow(deps, network));
}

export function networkRow(deps: ApiDeps, network: NetworkView): NetworkRow {
  const { id, definition, hosts, parts } = network;
  const { name, subnet, libvirt } = definition;
  const sight = sightOf(deps, network);
  const guests = guestRows(network, sight);
  const fixed = fixedRows(network, guests, sight);
  const members = [deps.self, ...deps.peers.views().map(({ host }) => host)];
  const rows = members
    .filter((host) => hosts?.has(host) ?? true)
    .map((host): NetworkHost => {
      const part = parts.find((each) => each.host === host);
      const hindrance = part === undefined ? absenceOf(deps, network, host) : hindranceOf(part);
      const fault = part && faultOf(network, part, sight);
      return {
        host,
        hostName: hostNameOf(deps, host),
        role: roleOf(part),
        isAlive: sight.isThere(host),
        ...(part?.lan && { lan: part.lan.bridge }),
        domains: part === undefined || part.obstacle ? 0 : part.domains,
        ...(hindrance && { problem: hindrance.reason, remedy: hindrance.remedy }),
        ...(part?.mtu !== undefined && { mtu: part.mtu }),
        ...(fault && { fault }),
        linksDown: part?.down.map((peer) => hostNameOf(deps, peer)) ?? [],
      };
    });
  return {
    id,
    name,
    ...(subnet !== undefined && { subnet }),
    ...(libvirt !== undefined && { libvirt }),
    isLimited: hosts !== undefined,
    domains: rows.reduce((sum, { domains }) => sum + domains, 0),
    hosts: rows.sort(byHostName),
    links: deps.networks
      .links(id)
      .map((link) => linkRow(deps, link))
      .sort(byHostName),
    guests,
    ...(fixed.length > 0 && { fixed }),
  };
}

/** A host without a daemon also counts as there while another host's frames pass through it. */
export function sightOf(deps: ApiDeps, { id, parts }: NetworkView): Sight {
  const { isActive, isThere } = deps.networks.livenessIn(id);
  const used = new Set(parts.filter(({ host }) => isActive(host)).map(({ through }) => through));
  const nameOf = (host: string): string => hostNameOf(deps, host);
  return { self: deps.self, nameOf, isActive, isThere: (host) => isThere(host) || used.has(host) };
}

function faultOf(network: NetworkView, part: HostPart, sight: Sight): NetworkHost["fault"] {
  if (part.obstacle || !sight.isActive(part.host) || !(part.wantsLinks || isExit(part))) return undefined;
  const cutOff = cutOffAt(network, part, sight);
  const fault = cutOff ?? (isExit(part) ? part.exitFault : undefined);
  return fault && { says: fault.reason, remedy: fault.remedy, isCutOff: cutOff !== undefined };
}

function fixedRows(
  network: NetworkView,
  guests: readonly NetworkGuest[],
  { isThere }: Sight,
): FixedAddress[] {
  const busy = network.parts.flatMap(({ host, busyPorts = [] }) => (isThere(host) ? busyPorts : []));
  return fixedLeasesOf(network).map(({ name, mac, address, ports }) => ({
    // The VM may have been renamed since.
    name: guests.find((guest) => guest.mac === mac)?.name ?? name,
    mac,
    address,
    ports: ports.map((port) => ({ ...port, ...(busy.includes(portText(port)) && { isBusy: true }) })),
  }));
}

/** Explains why a cluster member is not in the network. */
export function absenceOf(deps: ApiDeps, { id, definition, hosts }: NetworkView, host: string): Obstacle {
  const { networks } = deps;
  if (hosts !== undefined && !hosts.has(host))
    return {
      reason: "it was not named in --hosts",
      remedy: `${toType`sojourn network attach ${definition.name} --hosts ${hostNameOf(deps, host)}`} lets it in`,
    };
  const isInNamesake = networks
    .all()
    .some(
      (other) =>
        other.id !== id &&
        other.definition.name === definition.name &&
        other.parts.some((part) => part.host === host),
    );
  if (isInNamesake)
    return {
      reason: "the host is in another network of that name",
      remedy: "remove one of the two networks",
      isOtherLan: true,
    };
  return {
    reason: "the host has not answered since the network was created",
    remedy: "the host joins the network when it is back",
  };
}

function roleOf(part: HostPart | undefined): NetworkHost["role"] {
  if (part === undefined || part.obstacle !== undefined) return "none";
  if (part.gatewaySinceMs !== undefined) return "gateway";
  return isTied(part) ? "tied" : "bridge";
}

function linkRow(deps: ApiDeps, { peer, state, way, roundTripMs, reason }: LinkState): NetworkLink {
  return {
    host: peer,
    hostName: hostNameOf(deps, peer),
    state,
    ...(way && { way: way.kind }),
    ...(way?.by !== undefined && { relayedBy: hostNameOf(deps, way.by) }),
    ...(roundTripMs !== undefined && { roundTripMs }),
    ...(reason !== undefined && { reason }),
  };
}

function byHostName(one: { hostName: string }, other: { hostName: string }): number {
  return one.hostName < other.hostName ? -1 : 1;
}
