/** Describes a network in a few words. The command line and the page show the same. */

import { toType } from "../../protocol/command-text.ts";
import { portText } from "../../protocol/networks/reservations.ts";
import { formatSize } from "../system/sizes.ts";
import type { DomainCard, FixedAddress, NetworkLink, NetworkRow, RelayQuota } from "./api.ts";

/** Says through which hosts the network's guests reach the outside: "br0 at alpha, or br0 at beta". */
export function exitWords({ subnet, hosts }: NetworkRow): string {
  const exits = hosts.filter(({ role }) => role === "tied" || role === "gateway");
  const alive = exits.filter(({ isAlive }) => isAlive);
  if (subnet !== undefined)
    return `${subnet}, ${alive.length === 0 ? "no gateway" : `gateway ${alive.map(({ hostName }) => hostName).join(" and ")}`}`;
  const ties = exits.map(({ lan, hostName, isAlive, fault }) => {
    const state = isAlive ? fault && (fault.isCutOff ? "cut off" : "no router") : "silent";
    return `${lan} at ${hostName}${state === undefined ? "" : ` (${state})`}`;
  });
  return ties.join(", or ") || "no host is tied";
}

export function linkWords({ hostName, state, way, relayedBy }: NetworkLink): string {
  if (state !== "up") return `${hostName} ${state}`;
  if (way !== "relayed") return `${hostName} direct`;
  return `${hostName} relayed${relayedBy === undefined ? "" : ` by ${relayedBy}`}`;
}

/** Describes forwarded ports: "8080/tcp to 80, 22/tcp (busy on the gateway)". */
export function portWords(ports: FixedAddress["ports"]): string {
  return ports
    .map(
      ({ protocol, port, toPort, isBusy }) =>
        `${port}/${protocol}${toPort === port ? "" : ` to ${toPort}`}${isBusy ? " (busy on the gateway)" : ""}`,
    )
    .join(", ");
}

/** Says which fixed addresses and forwarded ports are not in force. */
export function fixedNotes({ fixed = [], guests = [] }: NetworkRow): string[] {
  return fixed.flatMap(({ name, mac, address, ports }) => {
    const present = guests.find((guest) => guest.mac === mac && guest.isRunning)?.address ?? address;
    const busy = ports.filter(({ isBusy }) => isBusy).map(portText);
    return [
      ...(present === address
        ? []
        : [`${name} still has ${present}; it gets ${address} when it renews its lease, within 30 minutes`]),
      ...busy.map(
        (port) => `port ${port} is not forwarded to ${name} while the gateway's host uses it itself`,
      ),
    ];
  });
}

/** Describes a card's address: "10.77.0.5", or "10.77.0.5 (cut off)". Empty if nothing is known. */
export function addressWords({ address, fixedAddress, problem }: DomainCard): string {
  return [address ?? fixedAddress, problem && "(cut off)"].filter(Boolean).join(" ");
}

export function cardWords({ mac, address, fixedAddress, ports = [], problem, remedy }: DomainCard): string {
  const isPending = address !== undefined && address !== fixedAddress;
  const facts = [
    address ?? fixedAddress ?? "no address seen",
    fixedAddress && (isPending ? `${fixedAddress} from its next lease on` : "fixed"),
    mac,
    ports.length > 0 && `forwarded: ${portWords(ports)}`,
  ];
  return `${facts.filter(Boolean).join(", ")}${problem === undefined ? "" : `; CUT OFF: ${problem}; ${remedy}`}`;
}

export function quotaWords({ hostName, monthBytes, bytesMax }: RelayQuota): string {
  return `${hostName} has relayed ${formatSize(monthBytes)} of its ${formatSize(bytesMax)} for this month`;
}

export function secondTieRemedy({ name, libvirt }: Pick<NetworkRow, "name" | "libvirt">): string {
  // The LAN of a libvirt network exists only inside its host.
  return libvirt === undefined
    ? `run ${toType`sojourn network attach ${name} --lan BRIDGE`} on another host of that LAN`
    : "`sojourn network create NAME` makes a network whose gateway follows its VMs";
}

export function dnsPortRemedy(network: string): string {
  return `for dnsmasq, put the lines bind-interfaces and except-interface=${network} into /etc/dnsmasq.conf, and restart it; \`ss -lnup\` names the program`;
}

/** Returns a sentence for each host that has a problem with the network. */
export function problemWords({ name, hosts }: NetworkRow): string[] {
  return hosts.flatMap(({ hostName, role, lan, problem, remedy, linksDown, fault }) => {
    const lacks =
      role === "none" ? `lacks ${name}` : lan ? `is not tied to ${name}` : `cannot be the gateway of ${name}`;
    return [
      ...(problem === undefined ? [] : [`${hostName} ${lacks}: ${problem}; ${remedy}`]),
      ...(fault === undefined
        ? []
        : [
            `${name} ${fault.isCutOff ? "is cut off" : "has no router"} at ${hostName}: ${fault.says}; ${fault.remedy}`,
          ]),
      ...(linksDown.length === 0 ? [] : [`${hostName} has no link to ${linksDown.join(", ")} in ${name}`]),
    ];
  });
}
