/**
 * Makes a network's bridge on this host, and ties it to the host's own bridge in a LAN with a pair of veth interfaces.
 * An interface is Sojourn's only if it has the network's alias; no other interface is deleted.
 */

import { existsSync, writeFileSync } from "node:fs";
import { commandLine, toType } from "../../../../protocol/command-text.ts";
import type { Lan } from "../../../../protocol/networks/records.ts";
import {
  ALIAS_BEGINNING,
  blockingMs,
  DEFAULT_ROUTE,
  type Interface,
  interfaceCalled,
  interfaceFact,
  neighbourMac,
  routes,
} from "../../../system/interfaces.ts";
import { sha256 } from "../../../transport/signing.ts";
import { SUBNETS_MAX } from "../signed-record.ts";
import { findUplink, hasUplink, portMtuOn } from "./cables.ts";
import { Hindered, ip } from "./programs.ts";
import { hasAlias, scriptName, type UndoScripts } from "./undo-scripts.ts";

/** A network on one host. */
export type Site = { id: string; name: string; self: string };

export function aliasOf({ id, self }: Site): string {
  return `${ALIAS_BEGINNING}${id} ${self}`;
}

/** Returns the MAC address of the bridge while this host is not the gateway. */
export function bridgeMac(site: Site): string {
  return macOf("02", `${aliasOf(site)} bridge`);
}

/** Returns a MAC address that begins with the byte `first`, and depends only on `seed`. */
export function macOf(first: string, seed: string): string {
  return [first, ...hashOf(seed).slice(0, 10).match(/../g)!].join(":");
}

/**
 * Throws Hindered if the network's name belongs to an interface that Sojourn has not made. `isCreator`: this host has
 * defined the network. A refused `network create` leaves no network, so `network attach` may not help there.
 */
export function refuseForeign(
  site: Site,
  { hasLan, isCreator }: { hasLan: boolean; isCreator: boolean },
): void {
  const { name } = site;
  const found = interfaceCalled(name);
  if (found === undefined || found.alias === aliasOf(site)) return;
  const otherName = "create the network under another name";
  if (found.ports === undefined)
    throw new Hindered({ reason: `${name} is a network card`, remedy: otherName });
  const orCreate = isCreator
    ? `, or ${toType`sojourn network create ${name} --lan ${name}`} if the network does not exist yet`
    : "";
  throw new Hindered({
    reason: ownBridgeReason(name),
    remedy: hasLan
      ? `if that is the same LAN, run ${toType`sojourn network attach ${name} --lan ${name}`} there${orCreate}; for another LAN, ${otherName}`
      : otherName,
    isOtherLan: true,
  });
}

export function ownBridgeReason(name: string): string {
  return `it already has a bridge ${name} that Sojourn did not make`;
}

/** Makes the bridge, or brings it up again. Call `refuseForeign` first. Throws Hindered. */
export async function keepBridge(site: Site, scripts: UndoScripts): Promise<void> {
  const { id, name } = site;
  const [found, script] = [interfaceCalled(name), scriptName("5-bridge", id)];
  // An alias cannot be set at creation. Use a temporary name until it is set, in case the daemon crashes between.
  const early = `sjb${hashOf(aliasOf(site)).slice(0, 10)}`;
  // If the administrator has put the host's uplink into the bridge, deleting it would cut the host off.
  await scripts.keep(script, [
    deleteIfThere(early),
    `${hasAlias(name, aliasOf(site))} || exit 0`,
    ...findUplink(name),
    commandLine`if [ -n "$uplink" ]; then ip link set dev ${name} alias ""; else ip link del dev ${name}; fi`,
  ]);
  if (found?.isUp) return;
  if (found === undefined) {
    await ip(
      ...(interfaceCalled(early) === undefined ? [] : [`link del dev ${early}`]),
      `link add name ${early} address ${bridgeMac(site)} type bridge mcast_snooping 0`,
      `link set dev ${early} alias "${aliasOf(site)}"`,
      `link set dev ${early} name ${name}`,
    );
  }
  keepHostOut(name);
  await ip(`link set dev ${name} up`);
}

/** Joins the network's bridge to the LAN's, or does so again after the LAN's bridge was made anew. Throws Hindered. */
export async function keepTie(site: Site, lanBridge: string, scripts: UndoScripts): Promise<void> {
  const mtu = portMtuOn(bridgeOfLan(lanBridge));
  const [inLan, inNetwork] = tieEnds(site);
  const isPlugged = (end: string, bridge: string): boolean => {
    const { master, isUp = false } = interfaceCalled(end) ?? {};
    return isUp && master === bridge;
  };
  const script = scriptName("3-tie", site.id);
  if (isPlugged(inLan, lanBridge) && isPlugged(inNetwork, site.name) && scripts.has(script)) {
    for (const end of [inLan, inNetwork]) await keepMtu(end, mtu);
    return;
  }
  await scripts.write(script, [deleteIfThere(inLan)]);
  // A bridge takes the lowest MAC address and the lowest MTU of its ports. The new port must change neither.
  const options = (end: string): string => `name ${end} address ${macOf("fe", end)} mtu ${mtu}`;
  await ip(
    ...(interfaceCalled(inLan) === undefined ? [] : [`link del dev ${inLan}`]),
    `link add ${options(inLan)} type veth peer ${options(inNetwork)}`,
  );
  keepHostOut(inLan);
  keepHostOut(inNetwork);
  await ip(
    `link set dev ${inNetwork} alias "${aliasOf(site)}" master ${site.name} up`,
    `link set dev ${inLan} alias "${aliasOf(site)}" master ${lanBridge} up`,
  );
}

/** Throws Hindered. */
export async function keepMtu(name: string, mtu: number): Promise<void> {
  if (interfaceFact(name, "mtu") !== `${mtu}`) await ip(`link set dev ${name} mtu ${mtu}`);
}

/**
 * Turns spanning tree off on a bridge that libvirt has made. libvirt turns it on by default, and the kernel then blocks
 * each new link and each arriving guest for 4 s. A bridge with an uplink could close a loop, so it keeps its own
 * setting, or gets it back. Throws Hindered.
 */
export async function keepUnblocked(site: Site, bridge: string, scripts: UndoScripts): Promise<void> {
  const script = scriptName("3-spanning-tree", site.id);
  if (hasUplink(bridge)) return scripts.undo(script);
  if (blockingMs(bridge) === 0) return;
  await scripts.write(script, [
    commandLine`if [ -e /sys/class/net/${bridge}/bridge ]; then ip link set dev ${bridge} type bridge stp_state 1; fi`,
  ]);
  await ip(`link set dev ${bridge} type bridge stp_state 0`);
}

/** Describes the LAN behind one of the host's own bridges. Throws Hindered. */
export function lanAt(bridge: string): Lan {
  bridgeOfLan(bridge);
  const own = routes().filter(({ interfaceName }) => interfaceName === bridge);
  const subnets = own.filter(({ router, subnet }) => router === undefined && !subnet.startsWith("169.254."));
  const address = own.find(({ subnet }) => subnet === DEFAULT_ROUTE)?.router;
  const router = address === undefined ? undefined : neighbourMac(address, bridge);
  return {
    bridge,
    subnets: subnets.map(({ subnet }) => subnet).slice(0, SUBNETS_MAX),
    ...(router && { router }),
  };
}

/** Throws Hindered unless `name` is a bridge that Sojourn has not made. */
export function bridgeOfLan(name: string): Interface {
  const found = interfaceCalled(name);
  if (found === undefined)
    throw new Hindered({
      reason: `it has no bridge ${name}`,
      remedy: "`ip link show type bridge` lists its bridges",
    });
  if (found.ports === undefined) {
    const remedy =
      found.master === undefined
        ? `put ${name} into a bridge in the host's network settings, and name that bridge`
        : `name the bridge ${found.master}, to which it belongs`;
    throw new Hindered({ reason: `${name} is not a bridge`, remedy });
  }
  if (found.alias.startsWith(ALIAS_BEGINNING))
    throw new Hindered({
      reason: `${name} is one of Sojourn's networks, not a LAN's bridge`,
      remedy: "name a bridge that is connected to a LAN",
    });
  return found;
}

/**
 * Keeps the host itself out of the network. By default it would take an IPv6 address there, and would answer ARP for
 * the addresses of its other interfaces, which a machine in the far LAN may have, too.
 */
function keepHostOut(name: string): void {
  const ipv6 = `/proc/sys/net/ipv6/conf/${name}/disable_ipv6`;
  if (existsSync(ipv6)) writeFileSync(ipv6, "1");
  writeFileSync(ipv4Setting(name, "arp_ignore"), "1");
  writeFileSync(ipv4Setting(name, "rp_filter"), "1");
}

export function ipv4Setting(name: string, setting: string): string {
  return `/proc/sys/net/ipv4/conf/${name}/${setting}`;
}

function tieEnds(site: Site): [inLan: string, inNetwork: string] {
  const hash = hashOf(aliasOf(site)).slice(0, 10);
  return [`sjl${hash}`, `sjn${hash}`];
}

function deleteIfThere(name: string): string {
  return commandLine`if [ -e /sys/class/net/${name} ]; then ip link del dev ${name}; fi`;
}

export function hashOf(text: string): string {
  return sha256(Buffer.from(text)).toString("hex");
}
