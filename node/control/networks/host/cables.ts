/** Tells a bridge's ports apart: guests, Sojourn's links and ties, and the cables that lead to a LAN. */

import { existsSync, readdirSync } from "node:fs";
import { commandLine } from "../../../../protocol/command-text.ts";
import { quietly } from "../../../../protocol/errors.ts";
import {
  type Interface,
  interfaceCalled,
  interfaceFact,
  isNetworkInterface,
} from "../../../system/interfaces.ts";

export function isLinkTap(name: string): boolean {
  return /^sj-[\da-f]{8}$/.test(name);
}

/** Whether the port is a tap or one of Xen's vifs. Their programs plug them in once, and never again. */
export function isTapOrVif(name: string): boolean {
  return (
    ["tun_flags", "device/nodename"].some((file) => existsSync(`/sys/class/net/${name}/${file}`)) &&
    !isXenFrontend(name)
  );
}

/** Returns the network cards, bonds and VLANs among the ports. Without any, returns its tunnels and veths. */
export function cablesOf(ports: readonly string[]): string[] {
  const foreign = ports.filter((name) => !/^sj[ln][\da-f]{10}$/.test(name) && !isTapOrVif(name));
  const cards = foreign.length < 2 ? foreign : foreign.filter(isOnHardware);
  return cards.length > 0 ? cards : foreign;
}

/** Whether a network card, bond or VLAN is among the bridge's ports. */
export function hasUplink(bridge: string): boolean {
  return cablesOf(interfaceCalled(bridge)?.ports ?? []).some(isOnHardware);
}

/** Returns lines of shell that do the check of `hasUplink`. They set `$uplink` to such a port, or to nothing. */
export function findUplink(bridge: string): string[] {
  return [
    "uplink=",
    commandLine`for port in /sys/class/net/${bridge}/brif/*; do`,
    '  card="/sys/class/net/$(basename "$port")"',
    '  if grep -qs ^backend/ "$card/device/nodename"; then continue; fi',
    '  for file in "$card/device" "$card"/lower_*; do if [ -e "$file" ]; then uplink=$card; fi; done',
    "done",
  ];
}

/** Returns the guests' taps and vifs on a bridge that Sojourn has made, whichever program runs the guests. */
export function guestPortsOn(bridge: string): string[] {
  const ports = isNetworkInterface(bridge) ? interfaceCalled(bridge)?.ports : undefined;
  return (ports ?? []).filter((name) => isTapOrVif(name) && !isLinkTap(name));
}

/**
 * Returns the MTU for a port that Sojourn adds to a LAN's bridge. The bridge follows its smallest port, so a port with
 * the bridge's own MTU would keep it from rising with its cables.
 */
export function portMtuOn({ mtu, ports = [] }: Interface): number {
  const mtus = cablesOf(ports).map((name) => Number(interfaceFact(name, "mtu") ?? mtu));
  return mtus.length === 0 ? mtu : Math.max(mtu, Math.min(...mtus));
}

/** Whether the interface is the network card of a host that is itself a guest of Xen. */
function isXenFrontend(name: string): boolean {
  const file = "device/nodename";
  return existsSync(`/sys/class/net/${name}/${file}`) && !interfaceFact(name, file)?.startsWith("backend/");
}

function isOnHardware(name: string): boolean {
  const files = quietly(() => readdirSync(`/sys/class/net/${name}`)) ?? [];
  return files.some((file) => file === "device" || file.startsWith("lower_"));
}
