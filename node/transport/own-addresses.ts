/**
 * This host's own addresses, in the order in which other hosts should try them.
 *
 * Only a few addresses can be announced, and a host with containers or a VPN has many more. So the addresses of the
 * network with the default route come first, and those of the host's own containers and guests last.
 */

import { readFileSync } from "node:fs";
import { isIPv4, isIPv6 } from "node:net";
import { networkInterfaces } from "node:os";
import { join } from "node:path";
import type { Listener } from "@libp2p/interface";
import { type Multiaddr, multiaddr } from "@multiformats/multiaddr";
import { quietly } from "../../protocol/errors.ts";
import { isNetworkInterface } from "../system/interfaces.ts";

/** The names that Docker, Podman, libvirt, LXC, Kubernetes and Xen give to networks inside one host. */
const INSIDE_ONE_HOST =
  /^(?:docker\d|br-[0-9a-f]{12}$|podman\d|cni|veth|virbr|lxcbr|lxdbr|incusbr|cali|flannel|cilium|kube-|nodelocaldns|weave|vif)/;

/** The kernel's flags for an IPv6 address that cannot be used: it is not checked yet, or another machine has it. */
const UNUSABLE = 0x40 | 0x08;
/** Flags of the kernel for an IPv6 address that will soon be replaced by another one. */
const SHORT_LIVED = 0x20 | 0x01;

/** Ranks the kinds of network: the lower the number, the more likely other hosts can reach an address on it. */
const WAY = { default: 0, other: 1, insideHost: 2, loopback: 3, none: 4 };

export type Known = { address: string; interfaceName: string; isInternal: boolean; isFurther: boolean };

/** A rank for each address. Ranks are compared number by number, and the lowest is the best. */
export type Ranks = ReadonlyMap<string, readonly number[]>;

export class OwnAddresses {
  readonly #announced: readonly string[] | undefined;
  readonly #self: string;
  readonly #listeners: Listener[] = [];
  readonly #outer: OuterAddress | undefined;
  #listened: readonly string[] | undefined;

  /** `announced`: multiaddrs that the administrator has set. They are used as they are, in their order. */
  constructor(self: string, announced: readonly string[] | undefined, outer?: OuterAddress) {
    this.#self = self;
    this.#outer = outer;
    this.#announced = announced;
  }

  /** Call this with every listener that has begun to listen. */
  listening(listener: Listener): void {
    this.#listeners.push(listener);
    this.#listened = undefined;
  }

  /** Like `all`, but asks the kernel again. That takes milliseconds on a host with many guests' cards. */
  refreshed(): readonly string[] {
    this.#listened = undefined;
    return this.all();
  }

  /**
   * Returns the multiaddrs at which other hosts can dial this one, best first, each with this host's id. A change
   * of the host's networks shows after `refreshed`.
   *
   * libp2p has such a list, too, but leaves out public addresses until another host has confirmed them.
   */
  all(): readonly string[] {
    const own = this.#announced ?? withOuter(this.#lastLook(), this.#outer?.());
    return own.map((address) => named(multiaddr(address), this.#self));
  }

  /** Whether a dial of the multiaddr would reach this host, whichever host it names. */
  isListenedAt(address: string): boolean {
    const isSame = (own: string): boolean => ipOf(own) === ipOf(address) && portOf(own) === portOf(address);
    // Ask the kernel again: the address may just have moved to the other host.
    return this.#lastLook().some(isSame) && this.#look().some(isSame);
  }

  #lastLook(): readonly string[] {
    this.#listened ??= this.#look();
    return this.#listened;
  }

  #look(): readonly string[] {
    const listened = this.#listeners.flatMap((listener) => listener.getAddrs());
    const ips = new Set(listened.map((address) => ipOf(address.toString())));
    const ranks = ranksNow((ip) => ips.has(ip));
    return inOrder(listened, ranks).map(String);
  }
}

/** Returns the router's public multiaddr that is forwarded to this host; undefined if there is none. */
export type OuterAddress = () => string | undefined;

/** Adds the router's address as the second best: the hosts of the same site should not go through the router. */
export function withOuter(addresses: readonly string[], outer: string | undefined): readonly string[] {
  return outer === undefined ? addresses : addresses.toSpliced(1, 0, outer);
}

function named(address: Multiaddr, self: string): string {
  const text = address.toString();
  return text.endsWith(`/p2p/${self}`) ? text : `${text}/p2p/${self}`;
}

export function inOrder(addresses: readonly Multiaddr[], ranks: Ranks): readonly Multiaddr[] {
  const rankOf = (address: Multiaddr): readonly number[] => ranks.get(ipOf(address.toString()) ?? "") ?? [];
  return addresses
    .filter((address) => rankOf(address)[0] !== WAY.none)
    .sort((one, other) => compare(rankOf(one), rankOf(other)));
}

function compare(one: readonly number[], other: readonly number[]): number {
  const differing = one.findIndex((value, index) => value !== other[index]);
  return differing < 0 ? 0 : one[differing]! - (other[differing] ?? 0);
}

/** Returns the IP address in a multiaddr; undefined if it has none, such as one with a DNS name. */
export function ipOf(address: string): string | undefined {
  return /^\/ip[46]\/([^/]+)/.exec(address)?.[1];
}

/** Whether only this machine reaches the multiaddr. */
export function isLoopbackAddress(address: string): boolean {
  return /^\/(?:ip4\/127\.|ip6\/::1\/)/.test(address);
}

export type Family = "IPv4" | "IPv6";

/** Returns the kind of a multiaddr's IP address; undefined if it has none. */
export function familyOf(address: string): Family | undefined {
  if (address.startsWith("/ip4/")) return "IPv4";
  return address.startsWith("/ip6/") ? "IPv6" : undefined;
}

/** Returns the IP versions for which this host has an address that is neither loopback nor link-local. */
export function familiesHere(): ReadonlySet<Family> {
  const usable = Object.values(networkInterfaces()).flatMap((list = []) =>
    list.filter(({ internal, address }) => !internal && !/^(?:fe80:|169\.254\.)/i.test(address)),
  );
  return new Set(usable.map(({ family }) => family));
}

/** Returns the TCP port in a multiaddr. */
export function portOf(address: string): string | undefined {
  return /\/tcp\/(\d+)/.exec(address)?.[1];
}

/** The IP addresses of this host's interfaces, loopback included. */
export function presentAddresses(): ReadonlySet<string> {
  return new Set(
    Object.values(networkInterfaces()).flatMap((list = []) => list.map(({ address }) => address)),
  );
}

/** The usable IPv6 addresses of this host's interfaces, best first. */
export function ownIpv6Addresses(): string[] {
  const usable = [...ranksNow(isIPv6)].filter(([, [way]]) => way !== WAY.none);
  return usable.sort(([, one], [, other]) => compare(one, other)).map(([ip]) => ip);
}

/** Ranks only the wanted addresses: each guest's card has a link-local one, and each rank costs a read of sysfs. */
function ranksNow(isWanted: (ip: string) => boolean): Ranks {
  const known = Object.entries(networkInterfaces()).flatMap(([interfaceName, list = []]) =>
    list.map(({ address, family, internal: isInternal }, index): Known => {
      const isFurther = list.slice(0, index).some((earlier) => earlier.family === family);
      return { address, interfaceName, isInternal, isFurther };
    }),
  );
  const wanted = known.filter(({ address }) => isWanted(address));
  return ranksOf(wanted, { root: "/" });
}

/** Ranks the addresses in `known`. Reads the routes and the IPv6 flags from `proc/net` under the folder `root`. */
export function ranksOf(known: readonly Known[], { root }: { root: string }): Ranks {
  const metrics = defaultRoutes(root);
  const flags = flagsOfIPv6(root);
  const ranks = new Map<string, readonly number[]>();
  for (const { address, interfaceName, isInternal, isFurther } of known) {
    const family = isIPv4(address) ? 4 : 6;
    const flag = flags.get(octetsOf(address)) ?? 0;
    const metric = metrics.get(`${family} ${interfaceName}`);
    // Skip a network's gateway address: it moves between hosts, and a link to it would be tunnelled through itself.
    const isUsable = (flag & UNUSABLE) === 0 && !isNetworkInterface(interfaceName, root);
    const way = isUsable ? wayOf(interfaceName, { isInternal, isDefault: metric !== undefined }) : WAY.none;
    const isExtra = (flag & SHORT_LIVED) !== 0 ? 2 : Number(isFurther);
    const rank = [way, isExtra, family, metric ?? 0];
    // Several interfaces may have the same address, as with Xen's routed networks. The best one counts.
    const former = ranks.get(address);
    if (former === undefined || compare(rank, former) < 0) ranks.set(address, rank);
  }
  return ranks;
}

function wayOf(
  interfaceName: string,
  { isInternal, isDefault }: { isInternal: boolean; isDefault: boolean },
): number {
  if (isInternal) return WAY.loopback;
  if (isDefault) return WAY.default;
  return INSIDE_ONE_HOST.test(interfaceName) ? WAY.insideHost : WAY.other;
}

/** Returns the metric of each interface's default route, by the family and the interface's name. */
function defaultRoutes(root: string): ReadonlyMap<string, number> {
  const routes = new Map<string, number>();
  const note = (key: string, metric: number): void =>
    void routes.set(key, Math.min(metric, routes.get(key) ?? metric));
  for (const [name = "", destination, , , , , metric, mask] of rowsOf(root, "route")) {
    if (destination === "00000000" && mask === "00000000") note(`4 ${name}`, Number(metric));
  }
  for (const row of rowsOf(root, "ipv6_route")) {
    const [destination = "", length, , , , metric = "", , , , name = ""] = row;
    if (/^0+$/.test(destination) && length === "00") note(`6 ${name}`, Number.parseInt(metric, 16));
  }
  return routes;
}

function flagsOfIPv6(root: string): ReadonlyMap<string, number> {
  return new Map(
    rowsOf(root, "if_inet6").map(([bytes = "", , , , flags = ""]) => [bytes, Number.parseInt(flags, 16)]),
  );
}

/** Reads a table in /proc/net as rows of words. Returns no rows if it cannot be read, for example without IPv6. */
function rowsOf(root: string, name: string): string[][] {
  const text = quietly(() => readFileSync(join(root, "proc/net", name), "latin1"));
  return text?.split("\n").map((line) => line.trim().split(/\s+/)) ?? [];
}

/** Writes an IPv6 address as the kernel's tables do: 32 hexadecimal digits. */
function octetsOf(address: string): string {
  if (!address.includes(":")) return "";
  const [head = "", tail] = address.split("%")[0]!.split("::");
  const groups = (text = ""): string[] => (text === "" ? [] : text.split(":"));
  const [before, after] = [groups(head), groups(tail)];
  const missing = Array.from({ length: 8 - before.length - after.length }, () => "0");
  return [...before, ...missing, ...after].map((group) => group.padStart(4, "0")).join("");
}
