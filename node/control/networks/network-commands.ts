/** Checks and carries out a user's changes of networks: `create`, `attach`, `detach` and `remove`. */

import { randomInt } from "node:crypto";
import { toType } from "../../../protocol/command-text.ts";
import {
  type Lan,
  NAMED_HOSTS_MAX,
  NETWORKS_MAX,
  type NetworkDefinition,
  type NetworkView,
  networksOfHost,
  type Obstacle,
  type Part,
  type Reservation,
} from "../../../protocol/networks/records.ts";
import { isTied } from "../../../protocol/networks/roles.ts";
import { freeSubnet, overlap } from "../../../protocol/networks/subnets.ts";
import { NodeError } from "../../errors/errors.ts";
import { nearestName } from "../../system/nearest-name.ts";
import { lanAt } from "./host/bridges.ts";
import { guestPortsOn } from "./host/cables.ts";
import { refuseOverlap, routedSubnets } from "./host/gateway.ts";
import { Hindered, hindered } from "./host/programs.ts";
import type { HostNetworks } from "./host-networks.ts";
import type { OwnRecord } from "./network-records.ts";
import { networkIdOf } from "./signed-record.ts";

export type NetworkCommandsDeps = {
  networks: HostNetworks;
  self: string;
  nameOf(host: string): string;
};

/** The network that a user asks for. `hosts` holds host ids. */
export type NetworkWish = {
  name: string;
  lan?: string;
  hosts?: readonly string[];
  subnet?: string;
  force?: boolean;
};

export class NetworkCommands {
  readonly #deps: NetworkCommandsDeps;

  constructor(deps: NetworkCommandsDeps) {
    this.#deps = deps;
  }

  /** Finds a network by its name. This host's own comes first. Throws NETWORK_UNKNOWN. */
  called(name: string): NetworkView {
    const { networks, self } = this.#deps;
    const all = networks.all();
    const found = [...networksOfHost(all, self), ...all].find(({ definition }) => definition.name === name);
    if (found !== undefined) return found;
    const nearest = nearestName(
      name,
      all.map(({ definition }) => definition.name),
    );
    throw new NodeError("NETWORK_UNKNOWN", { network: name, ...(nearest !== undefined && { nearest }) });
  }

  /** Throws NETWORK_EXISTS, NETWORK_UNCHANGED. */
  create({ name, lan: bridge, hosts, subnet }: NetworkWish): Promise<void> {
    const { networks, self } = this.#deps;
    return this.#change(name, async (own) => {
      const all = networks.all();
      if (all.some(({ definition }) => definition.name === name))
        throw new NodeError("NETWORK_EXISTS", { network: name });
      if (all.length >= NETWORKS_MAX)
        throw hindered(
          `the cluster already has ${NETWORKS_MAX} networks, which is the limit`,
          "remove one with `sojourn network remove NAME`",
        );
      const lan = bridge === undefined ? undefined : freeLan(bridge, own);
      const libvirt = lan && (await networks.setup.libvirt.ownerOf(lan.bridge));
      const other = all.find(({ definition }) => libvirt !== undefined && definition.libvirt === libvirt);
      if (other !== undefined) {
        const { name: otherName } = other.definition;
        throw hindered(
          `libvirt's network ${libvirt} belongs to ${otherName}`,
          `${toType`sojourn network attach ${otherName}`} joins that network`,
        );
      }
      if (subnet !== undefined) this.#refuseMembersAddress(name, subnet);
      const members = networks.memberAddresses().map(({ ip }) => `${ip}/32`);
      const definition: NetworkDefinition = {
        name,
        createdBy: self,
        createdAtMs: Date.now(),
        ...(hosts && { hosts: namedHosts([self, ...hosts]) }),
        ...(lan === undefined && { subnet: subnet ?? chooseSubnet(all, members) }),
        ...(libvirt !== undefined && { libvirt }),
      };
      const role = lan === undefined ? { gatewaySinceMs: definition.createdAtMs } : { lan };
      const part = { id: networkIdOf(definition), definition, added: [], isAttached: true, ...role };
      return { ...own, parts: [...own.parts, { ...part, domains: 0, wantsLinks: false, down: [] }] };
    });
  }

  /**
   * With `hosts`, admits those hosts to the network. With `lan`, attaches this host to that LAN. With neither, joins
   * this host, even if that replaces its libvirt network or overrides its settings. Throws NETWORK_UNKNOWN,
   * NETWORK_UNCHANGED.
   */
  attach({ name, lan: bridge, hosts, force = false }: NetworkWish): Promise<void> {
    const isForOthers = hosts !== undefined && bridge === undefined;
    const edit = async (own: OwnRecord): Promise<OwnRecord> => {
      const { network, part } = this.#partCalled(name, own);
      if (hosts !== undefined && network.hosts === undefined)
        throw hindered("every member is in the network already", "leave --hosts out");
      if (bridge !== undefined && network.definition.subnet !== undefined)
        throw hindered(
          "the network has a gateway, whose DHCP server would answer in the LAN",
          `${toType`sojourn network create NAME --lan ${bridge}`} makes a network of that LAN`,
        );
      if (bridge !== undefined && part.lan !== undefined && part.lan.bridge !== bridge)
        throw hindered(
          `this host is already attached to its LAN through ${part.lan.bridge}`,
          `run ${toType`sojourn network detach ${name}`} first`,
        );
      const lan = bridge === undefined ? undefined : freeLan(bridge, without(own, part));
      if (lan !== undefined && part.lan === undefined && !force) await this.#refuseOtherLan(network, lan);
      const added = namedHosts([...part.added, ...(hosts ?? [])]);
      return withPart(own, {
        ...part,
        added,
        isAttached: part.isAttached || !isForOthers,
        ...(lan && { lan }),
      });
    };
    return this.#change(name, edit, { mustWork: !isForOthers });
  }

  /**
   * Detaches this host from the LAN, restores its own libvirt network, or ends its duty as a gateway for other hosts'
   * VMs. Throws NETWORK_UNKNOWN, NETWORK_UNCHANGED.
   */
  detach({ name, force = false }: NetworkWish): Promise<void> {
    const { networks, self } = this.#deps;
    const edit = async (own: OwnRecord): Promise<OwnRecord> => {
      const { network, part: tied } = this.#partCalled(name, own);
      const { lan, ...part } = tied;
      if (lan === undefined && part.isAttached && network.definition.libvirt !== undefined) {
        if (part.domains > 0 && !part.obstacle && !force)
          throw hindered("VMs of this host have a card on it", "move them to another host, or add --force");
        if (!force && networks.setup.owesLibvirt({ ...part, isAttached: false })) refuseGuests(name);
        return withPart(own, { ...part, isAttached: false });
      }
      if (part.isAttached && network.definition.subnet !== undefined)
        return withPart(own, { ...part, isAttached: false });
      if (lan === undefined)
        throw hindered(
          "this host is not attached to the network's LAN",
          "`sojourn network list` shows which hosts are attached",
        );
      const isLast = !network.parts.some((each) => each.host !== self && isTied(each));
      // If the network's bridge is the LAN's own, this host's VMs stay in the LAN.
      const losing = network.parts.filter(
        ({ host, domains }) => domains > 0 && (host !== self || lan.bridge !== name),
      );
      if (isLast && losing.length > 0 && !force) {
        const reason = `no other host is attached to the LAN, so the VMs on ${this.#namesOf(losing)} would lose the LAN`;
        throw hindered(reason, "attach another host of the LAN first, or add --force");
      }
      if (isLast && !force) refuseGuests(name);
      return withPart(own, { ...part, isAttached: false });
    };
    return this.#change(name, edit, { mustWork: false });
  }

  /** Removes the network from all hosts. Throws NETWORK_UNKNOWN, NETWORK_UNCHANGED. */
  remove({ name, force = false }: NetworkWish): Promise<void> {
    const { networks, self } = this.#deps;
    const edit = async (own: OwnRecord): Promise<OwnRecord> => {
      const { network, part } = this.#partCalled(name, own);
      // A VM on a host's own bridge, or on its own libvirt network, does not need the cluster's network.
      // Another host's record does not say which of its cards are on libvirt's network, so all of them count.
      const isOnlyOnLibvirt = part.lan !== undefined && !(await networks.hasCardOn(name));
      const using = network.parts.filter(
        ({ host, domains, lan, obstacle }) =>
          domains > 0 && !obstacle && lan?.bridge !== name && !(host === self && isOnlyOnLibvirt),
      );
      if (using.length > 0 && !force) {
        const remedy = "`sojourn set VM --nic MAC=BRIDGE` moves a card elsewhere; --force cuts the VMs off";
        throw hindered(`VMs on ${this.#namesOf(using)} have a card on it`, remedy);
      }
      if (!force) refuseGuests(name);
      return { ...own, removed: [...own.removed, part.id] };
    };
    return this.#change(name, edit, { mustWork: false });
  }

  /** Stores the reservation that `make` returns. Throws NETWORK_UNKNOWN, NETWORK_UNCHANGED. */
  reserve(name: string, make: (network: NetworkView) => Reservation): Promise<void> {
    const edit = async (own: OwnRecord): Promise<OwnRecord> => {
      const { network, part } = this.#partCalled(name, own);
      return withPart(own, { ...part, reservations: [make(network), ...(part.reservations ?? [])] });
    };
    return this.#change(name, edit, { mustWork: false });
  }

  async #change(
    name: string,
    edit: (own: OwnRecord) => Promise<OwnRecord>,
    { mustWork = true } = {},
  ): Promise<void> {
    const { networks, self, nameOf } = this.#deps;
    const check = (parts: readonly Part[]): void => {
      const part = parts.find(({ definition }) => definition.name === name);
      const isExitWanted = part?.lan !== undefined || networks.all().every(({ id }) => id !== part?.id);
      const obstacle: Obstacle | undefined = part?.obstacle ?? (isExitWanted ? part?.noExit : undefined);
      if (obstacle !== undefined) throw new Hindered(obstacle);
    };
    try {
      await networks.change({ edit, ...(mustWork && { check }) });
    } catch (cause) {
      if (!(cause instanceof Hindered)) throw cause;
      const { reason, remedy } = cause.obstacle;
      throw new NodeError(
        "NETWORK_UNCHANGED",
        { network: name, host: nameOf(self), reason, remedy },
        { cause },
      );
    }
  }

  #partCalled(name: string, own: OwnRecord): { network: NetworkView; part: Part } {
    const network = this.called(name);
    const part = own.parts.find(({ id }) => id === network.id);
    if (part !== undefined) return { network, part };
    const { self, nameOf } = this.#deps;
    const letIn = toType`sojourn network attach ${name} --hosts ${nameOf(self)}`;
    throw hindered(
      "this host is not a member of the network",
      `run this on ${this.#namesOf(network.parts)}; ${letIn} there lets this host in`,
    );
  }

  /** Refuses a second, different LAN. LAN-attached hosts are not linked, so guests would reach one LAN at random. */
  async #refuseOtherLan(network: NetworkView, lan: Lan): Promise<void> {
    const { networks, nameOf } = this.#deps;
    const tied = network.parts.filter((part) => part.lan !== undefined);
    if (tied.length > 0 && (await networks.setup.libvirt.ownerOf(lan.bridge)) !== undefined) {
      const attach = toType`sojourn network attach ${network.definition.name}`;
      throw hindered(
        `${lan.bridge} is a bridge of libvirt, which exists only inside this host`,
        `${attach}, without --lan`,
      );
    }
    for (const { host, lan: other } of tied) {
      const difference = differenceOf(lan, other!);
      if (difference === undefined) continue;
      const reason = `${lan.bridge} here and ${other!.bridge} at ${nameOf(host)} seem to be two LANs: ${difference}`;
      throw hindered(
        reason,
        "attach only hosts of the same LAN; other hosts need no command. Add --force if this is the same LAN",
      );
    }
  }

  /** Refuses a subnet that would hide a member from the gateway's host, which may reach it by the default route. */
  #refuseMembersAddress(name: string, subnet: string): void {
    const { networks, nameOf } = this.#deps;
    const isIn = (range: string | undefined, ip: string): boolean => !!range && overlap(range, `${ip}/32`);
    // An address in one of the cluster's networks may be that of its bridge.
    const member = networks
      .memberAddresses()
      .find(({ ip }) => isIn(subnet, ip) && !networks.all().some((each) => isIn(each.definition.subnet, ip)));
    if (member === undefined) return;
    // If one of this host's own routes overlaps too, name that route.
    refuseOverlap({ name, subnet });
    throw hindered(
      `${subnet} contains ${member.ip}, an address of ${nameOf(member.host)}`,
      "create the network with another --subnet",
    );
  }

  #namesOf(parts: readonly { host: string }[]): string {
    return parts
      .map(({ host }) => this.#deps.nameOf(host))
      .sort()
      .join(", ");
  }
}

function differenceOf(one: Lan, other: Lan): string | undefined {
  const isShared = one.subnets.some((subnet) => other.subnets.some((each) => overlap(subnet, each)));
  if (!isShared && one.subnets.length > 0 && other.subnets.length > 0)
    return `their subnets are ${one.subnets[0]} and ${other.subnets[0]}`;
  if (one.router === undefined || other.router === undefined || one.router === other.router) return undefined;
  return `their routers are ${one.router} and ${other.router}`;
}

/** Describes the bridge's LAN. Refuses a LAN that another network uses, because the two could form a loop. */
function freeLan(bridge: string, own: OwnRecord): Lan {
  const lan = lanAt(bridge);
  const name = own.parts.find((part) => part.lan?.bridge === bridge)?.definition.name;
  if (name !== undefined)
    throw hindered(`${bridge} is already the LAN of the network ${name}`, `put the VMs on ${name}`);
  return lan;
}

/** Refuses while guests run on the bridge. Call it after the check of Sojourn's VMs, which has the better remedy. */
function refuseGuests(bridge: string): void {
  const ports = guestPortsOn(bridge);
  if (ports.length === 0) return;
  throw hindered(
    `guests of this host use it through ${ports.sort().join(", ")}`,
    "shut those guests down or move their cards elsewhere; --force cuts them off",
  );
}

function chooseSubnet(networks: readonly NetworkView[], members: readonly string[]): string {
  const taken = [
    ...routedSubnets(),
    ...members,
    ...networks.flatMap(({ definition }) => definition.subnet ?? []),
  ];
  const subnet = freeSubnet(randomInt(2 ** 16), taken);
  if (subnet === undefined)
    throw hindered("this host has routes to all of 10.0.0.0/8", "name free addresses with --subnet");
  return subnet;
}

function namedHosts(hosts: readonly string[]): string[] {
  const all = [...new Set(hosts)].sort();
  if (all.length > NAMED_HOSTS_MAX)
    throw hindered(`--hosts may name at most ${NAMED_HOSTS_MAX} hosts`, "name fewer hosts");
  return all;
}

function withPart(own: OwnRecord, part: Part): OwnRecord {
  return { ...own, parts: own.parts.map((each) => (each.id === part.id ? part : each)) };
}

function without(own: OwnRecord, { id }: Part): OwnRecord {
  return { ...own, parts: own.parts.filter((each) => each.id !== id) };
}
