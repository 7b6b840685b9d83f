/**
 * The records from which every member learns the cluster's networks (NETWORKS.md). Each host signs one record, about
 * itself. The record repeats the definition of each network that the host is in, so a network outlives its creator.
 */

import type { HostId } from "../messages.ts";

export const NETWORKS_PROTOCOL = "/sojourn/networks/1.0.0";

export const NETWORKS_MAX = 32;
/** Most hosts that `--hosts` may name for one network. */
export const NAMED_HOSTS_MAX = 64;

/** A network's name is the name of its bridge. Linux allows 15 characters, and keeps `all` and `default` for itself. */
export const NETWORK_NAME = /^(?!all$|default$)[A-Za-z][A-Za-z0-9_-]{0,14}$/;
/** The name of an existing bridge, such as `br0` or `br0.100`. */
export const BRIDGE_NAME = /^[A-Za-z0-9][A-Za-z0-9._-]{0,14}$/;
export const MAC_ADDRESS = /^[\da-f]{2}(?::[\da-f]{2}){5}$/;
/** The name that a guest gives itself by DHCP. */
export const GUEST_NAME = /^[A-Za-z0-9][\w-]{0,62}$/;

/** The part of a network that never changes. Its hash is the network's id. */
export type NetworkDefinition = {
  readonly name: string;
  readonly createdBy: HostId;
  readonly createdAtMs: number;
  /** The hosts that were in the network at first. Absent if every member is. */
  readonly hosts?: readonly HostId[];
  /** The addresses that the gateway hands out, such as `10.77.0.0/24`. Absent if the network extends a LAN. */
  readonly subnet?: string;
  /** The name of the libvirt network whose bridge is the LAN. */
  readonly libvirt?: string;
};

/** A host's own bridge to a LAN. `subnets` and the MAC address of the `router` tell two LANs apart. */
export type Lan = { readonly bridge: string; readonly subnets: readonly string[]; readonly router?: string };

/** A problem and its remedy. */
export type Obstacle = {
  readonly reason: string;
  readonly remedy: string;
  /** A local bridge or libvirt network of this name leads to another LAN. */
  readonly isOtherLan?: true;
  /** Nothing is wrong: the host is no gateway because it was not attached, and runs no VM on the network. */
  readonly isUnasked?: true;
};

/** `isTotal`: no machine outside the host answers. Otherwise only the router is silent. */
export type ExitFault = { readonly reason: string; readonly remedy: string; readonly isTotal: boolean };

/** A card of the VM `name`. `address`: the one that it was seen to use. `fault`: why this card alone is cut off. */
export type Guest = {
  readonly name: string;
  readonly mac: string;
  readonly isRunning: boolean;
  readonly address?: string;
  readonly fault?: Obstacle;
};

/** A DHCP lease. `name` is the guest's own. */
export type Lease = { readonly mac: string; readonly address: string; readonly name?: string };

/** The gateway's `port` leads to the VM's `toPort`. */
export type ForwardedPort = {
  readonly protocol: "tcp" | "udp";
  readonly port: number;
  readonly toPort: number;
};

/** The fixed address of a card of the VM `name`. Without `address`, it was released. The highest `atMs` counts. */
export type Reservation = {
  readonly mac: string;
  readonly name: string;
  readonly address?: string;
  readonly ports: readonly ForwardedPort[];
  readonly atMs: number;
};

/** One host's self-reported state in one network. */
export type Part = {
  readonly id: string;
  readonly definition: NetworkDefinition;
  /** The hosts that were added after the network was created. */
  readonly added: readonly HostId[];
  /** A user of this host has created the network, or has attached the host to it. */
  readonly isAttached: boolean;
  /** Present if a user has set this host to bridge the network to its LAN. */
  readonly lan?: Lan;
  /** Present while the host is the gateway. */
  readonly gatewaySinceMs?: number;
  /** Why the host cannot be the gateway, or why its bridge to the LAN does not work. */
  readonly noExit?: Obstacle;
  /** Why the host does not have the network's bridge. */
  readonly obstacle?: Obstacle;
  /** How many of the host's own VMs have a card on the network. */
  readonly domains: number;
  /** The host has a VM on the network, keeps recovery points of one, or is a spare gateway. */
  readonly wantsLinks: boolean;
  /** The hosts to which a link has been down for some time. */
  readonly down: readonly HostId[];
  /** The cards of the host's VMs. A record that was stored before 0.5.0 has neither this field nor the following ones. */
  readonly guests?: readonly Guest[];
  /** The MTU of the host's LAN, or else of its bridge. */
  readonly mtu?: number;
  /** The IPv4 address of the host's router, if that is known to answer probes. */
  readonly router?: string;
  /** The address in the LAN that other hosts probe through their link to this one. */
  readonly beacon?: string;
  /** What is wrong with the host's own way into the LAN, or out of a gateway's network. */
  readonly exitFault?: ExitFault;
  /** The tied host or gateway that this host's frames reach. */
  readonly through?: HostId;
  /** Why this host's frames reach none. */
  readonly cutOff?: Obstacle;
  readonly reservations?: readonly Reservation[];
  /** The leases of the gateway. */
  readonly leases?: readonly Lease[];
  /** The ports, such as `22/tcp`, that the gateway does not forward because its host uses them. */
  readonly busyPorts?: readonly string[];
};

export type HostRecord = {
  readonly host: HostId;
  /** Of two records of one host, the one with the higher number counts. */
  readonly seq: number;
  readonly parts: readonly Part[];
  /** The ids of removed networks. */
  readonly removed: readonly string[];
};

export type HostPart = Part & { readonly host: HostId };

/** A network, as the records of all hosts describe it. */
export type NetworkView = {
  readonly id: string;
  readonly definition: NetworkDefinition;
  /** The hosts that are in the network; undefined if every member is. */
  readonly hosts: ReadonlySet<HostId> | undefined;
  /** Each host's state in the network, ordered by host id. */
  readonly parts: readonly HostPart[];
};

/**
 * Returns the networks that exist, the oldest first, and the ids of those that were removed. Only a host in a network
 * can let another host in, take part, or remove the network. `self` also trusts the hosts that its own record names.
 */
export function networksIn(
  records: readonly HostRecord[],
  self: HostId,
): { networks: NetworkView[]; removed: string[] } {
  const partsById = new Map<string, HostPart[]>();
  for (const { host, parts } of records.toSorted((a, b) => compareTexts(a.host, b.host))) {
    for (const part of parts) partsById.set(part.id, [...(partsById.get(part.id) ?? []), { ...part, host }]);
  }
  const networks: NetworkView[] = [];
  const removed: string[] = [];
  for (const [id, all] of partsById) {
    const { definition } = all[0]!;
    const hosts = definition.hosts && hostsIn(definition.hosts, all, self);
    const isIn = ({ host }: { host: HostId }): boolean => hosts?.has(host) ?? true;
    const isRemover = (record: HostRecord): boolean =>
      record.removed.includes(id) && (isIn(record) || record.host === self);
    if (records.some(isRemover)) removed.push(id);
    else if (all.some(isIn)) networks.push({ id, definition, hosts, parts: all.filter(isIn) });
  }
  networks.sort((a, b) => a.definition.createdAtMs - b.definition.createdAtMs || compareTexts(a.id, b.id));
  return { networks, removed };
}

function hostsIn(first: readonly HostId[], parts: readonly HostPart[], self: HostId): Set<HostId> {
  const hosts = new Set([...first, ...(parts.find(({ host }) => host === self)?.added ?? [])]);
  // The loop also visits the hosts that it adds.
  for (const host of hosts) {
    for (const added of parts.find((part) => part.host === host)?.added ?? []) hosts.add(added);
  }
  return hosts;
}

/**
 * Returns the networks in which `self` takes part. Two halves of a partition may each have created a network of one
 * name. A host then stays in the network that it has, so that two LANs never merge.
 */
export function networksOfHost(networks: readonly NetworkView[], self: HostId): NetworkView[] {
  const open = networks.filter(({ hosts }) => hosts?.has(self) ?? true);
  const joined = open.filter(({ parts }) => parts.some(({ host }) => host === self));
  const byName = new Map<string, NetworkView>();
  for (const network of [...joined, ...open]) {
    if (!byName.has(network.definition.name)) byName.set(network.definition.name, network);
  }
  return [...byName.values()].slice(0, NETWORKS_MAX);
}

/** Returns the attachments that put a VM's network card on this network, in the form of `migration.networksAllowed`. */
export function cardsOn({ name, libvirt }: NetworkDefinition): string[] {
  return [`bridge:${name}`, ...(libvirt === undefined ? [] : [`network:${libvirt}`])];
}

function compareTexts(one: string, other: string): number {
  return one < other ? -1 : Number(one > other);
}
