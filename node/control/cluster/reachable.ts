/** Selects the addresses for the cluster's member list: those at which other hosts can reach this one. */

import { isPrivateIp } from "@libp2p/utils";
import { ADDRESS_LENGTH_MAX, ADDRESSES_MAX } from "../../../protocol/members/statement.ts";
import { ipOf, isLoopbackAddress } from "../../transport/own-addresses.ts";

/**
 * Removes loopback addresses, unless there are no others: then the whole cluster is on one machine. Also removes the
 * host's id from each address. Keeps the order, in which the best address is the first.
 */
export function reachable(addresses: readonly string[]): string[] {
  const bare = addresses
    .map((address) => address.split("/p2p/")[0]!)
    .filter((address) => address.length <= ADDRESS_LENGTH_MAX);
  const others = bare.filter((address) => !isLoopbackAddress(address));
  return [...new Set(others.length > 0 ? others : bare)].slice(0, ADDRESSES_MAX);
}

/** The addresses that `reachable` selects, with the host's id at the end of each, as a dial needs it. */
export function reachableAt(addresses: readonly string[], host: string): string[] {
  return reachable(addresses).map((address) => `${address}/p2p/${host}`);
}

/** Whether only this machine can reach these addresses. */
export function isLocal(addresses: readonly string[]): boolean {
  return addresses.every(isLoopbackAddress);
}

/** Whether the multiaddr is of a private network. A DNS name may stand for a public address. */
export function isPrivate(address: string): boolean {
  return isPrivateIp(ipOf(address) ?? "") === true;
}
