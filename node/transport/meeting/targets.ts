/**
 * Limits the addresses to which another member may make this host connect. A relay names the endpoints for hole punching,
 * and must not be able to reach a host's own services in this way.
 */

import { BlockList, isIP, SocketAddress } from "node:net";
import { ownIpv6Addresses, presentAddresses } from "../own-addresses.ts";
import type { Endpoint } from "./wire.ts";

/** Routers and systems choose higher ports for outgoing connections. */
const PORT_MIN = 1024;

const NEVER = new BlockList();
NEVER.addSubnet("0.0.0.0", 8);
NEVER.addSubnet("127.0.0.0", 8);
NEVER.addSubnet("169.254.0.0", 16);
// Multicast, reserved addresses and broadcast.
NEVER.addSubnet("224.0.0.0", 3);
// Unspecified, loopback and IPv4-compatible addresses.
NEVER.addSubnet("::", 96, "ipv6");
NEVER.addSubnet("fe80::", 10, "ipv6");
NEVER.addSubnet("ff00::", 8, "ipv6");

/** Returns the usual spelling of an IP address, without the prefix of a mapped IPv4 address; undefined if it is none. */
export function canonicalIp(text: string | undefined): string | undefined {
  const family = text === undefined || text.includes("%") ? 0 : isIP(text);
  if (text === undefined || family === 0) return undefined;
  const { address } = new SocketAddress({ address: text, family: family === 6 ? "ipv6" : "ipv4" });
  return address.replace(/^::ffff:(?=\d+\.)/, "");
}

/** Whether the text is the IP address of another machine: not loopback, link-local, multicast, or one of this host's. */
export function isElsewhere(text: string): boolean {
  const ip = canonicalIp(text);
  if (ip === undefined || NEVER.check(ip, ip.includes(":") ? "ipv6" : "ipv4")) return false;
  return !presentAddresses().has(ip);
}

export function mayPunch({ host, port }: Endpoint): boolean {
  return port >= PORT_MIN && isElsewhere(host);
}

/** Returns this host's global IPv6 address for hole punching; undefined if it has none. */
export function globalIpv6(): string | undefined {
  return ownIpv6Addresses().find((ip) => /^[23][0-9a-f]{3}:/.test(ip));
}

/**
 * Returns where to dial one of a member's ports, best first. `knownIp`: the address at which this host has reached the
 * member. `announced`: the multiaddrs that the member names for that port.
 */
export function endpointsOf(knownIp: string, announced: readonly string[]): Endpoint[] {
  const all = announced.flatMap((address) => endpointOf(address) ?? []);
  const known = all.find(({ host }) => canonicalIp(host) === knownIp);
  if (known !== undefined) return [{ host: knownIp, port: known.port }];
  // The member announces a DNS name, or has this port on another network.
  const [first] = all;
  if (first === undefined) return [];
  return [{ host: knownIp, port: first.port }, ...all.filter(mayPunch).slice(0, 1)];
}

/** Returns the IP address or DNS name, and the port, of a multiaddr. */
export function endpointOf(address: string): Endpoint | undefined {
  const [, host, port] = /^\/(?:ip[46]|dns[46]?)\/([^/]+)\/tcp\/(\d{1,5})(?:\/|$)/.exec(address) ?? [];
  const number = Number(port);
  return host === undefined || number < 1 || number > 0xffff ? undefined : { host, port: number };
}
