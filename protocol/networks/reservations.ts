/** Merges the fixed addresses and forwarded ports that the hosts of a gateway's network publish (NETWORKS.md). */

import type { ForwardedPort, NetworkView, Reservation } from "./records.ts";
import { parseSubnet } from "./subnets.ts";

/** The most reservations, and the most forwarded ports, of all networks together. They must fit into one record. */
export const RESERVATIONS_MAX = 128;

export type FixedLease = Reservation & { readonly address: string };

/** Returns the newest reservation of each card, newest first. Released ones come last, and are forgotten first. */
export function reservationsOf({ parts }: Pick<NetworkView, "parts">): Reservation[] {
  const all = parts
    .flatMap(({ reservations = [] }) => reservations)
    .sort((a, b) => b.atMs - a.atMs || (contentOf(a) < contentOf(b) ? -1 : 1));
  return [...Map.groupBy(all, ({ mac }) => mac).values()]
    .map(([newest]) => newest!)
    .sort((a, b) => Number(a.address === undefined) - Number(b.address === undefined))
    .slice(0, RESERVATIONS_MAX);
}

/** Returns the reservations in force. If both sides of a partition gave out one address or port, the older keeps it. */
export function fixedLeasesOf(network: Pick<NetworkView, "parts" | "definition">): FixedLease[] {
  const { subnet = "" } = network.definition;
  const taken = new Set<string>();
  const take = (key: string): boolean => !taken.has(key) && taken.add(key).has(key);
  return reservationsOf(network)
    .reverse()
    .flatMap(({ address, ports, ...rest }) => {
      if (address === undefined || !isGuestAddress(address, subnet) || !take(address)) return [];
      return [{ ...rest, address, ports: ports.filter((port) => take(portText(port))) }];
    });
}

/** Whether the address is in the subnet, and is not the subnet's own, the gateway's or the broadcast address. */
export function isGuestAddress(address: string, subnet: string): boolean {
  const [one, all] = [parseSubnet(`${address}/32`), parseSubnet(subnet)];
  if (one === undefined || all === undefined) return false;
  return one.first > all.first + 1 && one.first < all.first + all.size - 1;
}

/** Names the gateway's side of a forwarded port: `8080/tcp`. */
export function portText({ port, protocol }: Pick<ForwardedPort, "port" | "protocol">): string {
  return `${port}/${protocol}`;
}

function contentOf({ mac, name, address, ports }: Reservation): string {
  return [mac, name, address, ...ports.map((each) => `${portText(each)} ${each.toPort}`)].join();
}
