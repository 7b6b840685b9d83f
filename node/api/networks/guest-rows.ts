/** Says for each card on a network which address it has, and why it is cut off, from what the hosts' probes found. */

import type { HostPart, NetworkView, Obstacle } from "../../../protocol/networks/records.ts";
import { isExit, isStranded, type Liveness, latestLeases } from "../../../protocol/networks/roles.ts";
import type { NetworkGuest } from "../../contract/api.ts";

export type Sight = Liveness & { self: string; nameOf(host: string): string };

export function guestRows(network: NetworkView, sight: Sight): NetworkGuest[] {
  const leased = new Map(latestLeases(network)?.map(({ mac, address }) => [mac, address]));
  // With an obstacle and no LAN, the cards are on another bridge of the network's name.
  const parts = network.parts.filter(({ obstacle, lan }) => !obstacle?.isOtherLan || lan !== undefined);
  const heard = new Set(
    parts.flatMap(({ host, guests = [] }) => (sight.isActive(host) ? guests.map(({ mac }) => mac) : [])),
  );
  return parts.flatMap((part) => {
    const { host } = part;
    // The last record of a lost host still has the VMs that other hosts have taken over.
    const guests = part.guests?.filter(({ mac }) => sight.isActive(host) || !heard.has(mac)) ?? [];
    const ofHost = guests.length === 0 ? undefined : cutOffAt(network, part, sight);
    return guests.map(({ name, mac, isRunning, fault, address = leased.get(mac) }): NetworkGuest => {
      const cause = isRunning ? (fault ?? ofHost) : undefined;
      return {
        name,
        host,
        hostName: sight.nameOf(host),
        mac,
        isRunning,
        ...(address !== undefined && { address }),
        ...(cause && { problem: cause.reason, remedy: cause.remedy }),
      };
    });
  });
}

/** Returns why a guest on that host reaches neither the LAN nor the outside; undefined if nothing says so. */
export function cutOffAt(
  { parts, definition }: NetworkView,
  part: HostPart,
  sight: Sight,
): Obstacle | undefined {
  const exits = parts.filter((each) => isExit(each) && sight.isThere(each.host));
  const at = (host: string, { reason, remedy }: Obstacle): Obstacle => ({
    reason: /^it /.test(reason)
      ? reason.replace("it", sight.nameOf(host))
      : `on ${sight.nameOf(host)}, ${reason}`,
    remedy,
  });
  // The findings of a daemon that does not run are out of date.
  const lossOf = ({ host, exitFault }: HostPart): Obstacle | undefined =>
    exitFault?.isTotal && sight.isActive(host) ? at(host, exitFault) : undefined;
  // Beyond a partition, a host has a gateway of its own.
  if (!sight.isActive(part.host))
    return definition.subnet || isExit(part) ? undefined : unlinked(part, exits, sight);
  if (part.obstacle !== undefined) return at(part.host, part.obstacle);
  if (isStranded(part)) return at(part.host, part.noExit!);
  if (isExit(part)) return lossOf(part);
  const used = exits.filter(({ host }) => host === (part.through ?? host));
  if (used.length > 0 && used.every(lossOf)) return lossOf(used[0]!);
  if (part.cutOff !== undefined) {
    const untied = parts.some(isExit) ? undefined : parts.find(({ noExit }) => noExit && !noExit.isUnasked);
    return untied ? at(untied.host, untied.noExit!) : at(part.host, part.cutOff);
  }
  // The host's new record may lack a way here, just as its link does.
  return part.host === sight.self || definition.subnet ? undefined : unlinked(part, exits, sight);
}

/** Returns a cause if all tied hosts say that their link to the host is down. */
function unlinked(
  part: HostPart,
  exits: readonly HostPart[],
  { isActive, nameOf }: Sight,
): Obstacle | undefined {
  const isDown = ({ host, down }: HostPart): boolean => isActive(host) && down.includes(part.host);
  if (exits.length === 0 || !exits.every(isDown)) return undefined;
  const names = exits.map(({ host }) => nameOf(host)).sort();
  return {
    reason: `${nameOf(part.host)} has no link to ${names.join(" or ")}`,
    remedy: "the hosts try again by themselves; `sojourn hosts` shows the way between them",
  };
}
