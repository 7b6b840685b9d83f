/**
 * Makes this host the gateway of a network without a LAN: its bridge takes the gateway's IP and MAC address, dnsmasq
 * answers DHCP and DNS, and nftables masquerades. All of that outlives the daemon.
 */

import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { commandLine } from "../../../../protocol/command-text.ts";
import { addressText, overlap, parseSubnet, prefixLength } from "../../../../protocol/networks/subnets.ts";
import { interfaceCalled, routes } from "../../../system/interfaces.ts";
import { aliasOf, bridgeMac, ipv4Setting, macOf, type Site } from "./bridges.ts";
import { Hindered, ip, runTool } from "./programs.ts";
import { endProcess, hasAlias, scriptName, type UndoScripts } from "./undo-scripts.ts";

/** `folder`: where dnsmasq keeps its leases. */
export type Gateway = Site & { subnet: string; folder: string };

/** Ignore routes with a prefix up to this length, such as a VPN's: they cover most addresses, and name no LAN. */
const WIDE_PREFIX_MAX = 7;

/** Returns the subnets for which this host has specific routes, ignoring the interface `except`. */
export function routedSubnets(except?: string): string[] {
  return routes()
    .filter(({ interfaceName }) => interfaceName !== except)
    .map(({ subnet }) => subnet)
    .filter((subnet) => prefixLength(parseSubnet(subnet)!) > WIDE_PREFIX_MAX);
}

/** Throws Hindered if the gateway's subnet would hide addresses that this host uses. */
export function refuseOverlap({ name, subnet }: Pick<Gateway, "name" | "subnet">): void {
  const used = routedSubnets(name).find((each) => overlap(each, subnet));
  if (used === undefined) return;
  throw new Hindered({
    reason: `its route to ${used} overlaps ${subnet}`,
    remedy: "create the network with another --subnet",
  });
}

/**
 * Sets up whatever the gateway lacks. `isThorough`: also restores the firewall's rules, which another program may have
 * flushed, and announces the gateway's MAC address again. Throws Hindered.
 */
export async function keepGateway(
  gateway: Gateway,
  scripts: UndoScripts,
  { isThorough }: { isThorough: boolean },
): Promise<void> {
  const { id, name, subnet } = gateway;
  const script = scriptName("1-gateway", id);
  const mac = macOf("02", `${id} gateway`);
  const isNew = !scripts.has(script) || interfaceCalled(name)?.address !== mac;
  if (isNew) {
    refuseOverlap(gateway);
    await scripts.undo(script);
    await scripts.write(script, undoLines(gateway));
  }
  if (isNew || isThorough) {
    await runTool("nft", ["-f", "-"], rulesOf(gateway));
    writeFileSync(ipv4Setting(name, "forwarding"), "1");
    // With this setting the kernel sends a gratuitous ARP whenever the MAC address is set, even to the same value.
    writeFileSync(ipv4Setting(name, "arp_notify"), "1");
    const own = `${addressAt(subnet, 1)}/${prefixLength(parseSubnet(subnet)!)}`;
    await ip(`address replace ${own} broadcast + dev ${name}`, `link set dev ${name} address ${mac}`);
  }
  if (!isDnsmasqRunning(gateway)) await runTool("dnsmasq", dnsmasqArguments(gateway));
}

function rulesOf({ id, name, subnet }: Gateway): string {
  const table = `ip ${tableOf(id)}`;
  return `table ${table}
delete table ${table}
table ${table} {
  chain outward {
    type nat hook postrouting priority srcnat;
    ip saddr ${subnet} ip daddr != { ${subnet}, 224.0.0.0/3 } oifname != "${name}" masquerade
  }
  chain inward {
    type filter hook forward priority filter;
    oifname "${name}" iifname != "${name}" ct state != { established, related } ct status & dnat == 0 drop
  }
}
`;
}

function dnsmasqArguments(gateway: Gateway): string[] {
  const { name, subnet } = gateway;
  const { size } = parseSubnet(subnet)!;
  // The first sixteenth of the addresses stays free for guests with a fixed one.
  const range = [Math.max(2, size / 16), size - 2].map((offset) => addressAt(subnet, offset));
  return [
    ...["--conf-file=/dev/null", "--no-hosts", "--bind-interfaces", "--except-interface=lo"],
    `--interface=${name}`,
    `--dhcp-range=${range.join(",")},1h`,
    `--dhcp-lease-max=${size}`,
    // A gateway that has taken over has no leases. With this option it confirms the addresses that the guests have.
    "--dhcp-authoritative",
    `--dhcp-leasefile=${fileOf(gateway, "leases")}`,
    `--pid-file=${fileOf(gateway, "pid")}`,
  ];
}

function isDnsmasqRunning(gateway: Gateway): boolean {
  try {
    const pid = Number(readFileSync(fileOf(gateway, "pid"), "utf8"));
    return readFileSync(`/proc/${pid}/cmdline`, "utf8").includes(fileOf(gateway, "pid"));
  } catch {
    return false;
  }
}

function undoLines(gateway: Gateway): string[] {
  const { id, name } = gateway;
  const pidFile = fileOf(gateway, "pid");
  return [
    ...endProcess(pidFile, pidFile),
    commandLine`rm -f ${pidFile} ${fileOf(gateway, "leases")}`,
    commandLine`nft delete table ip ${tableOf(id)} 2>/dev/null || true`,
    `if ${hasAlias(name, aliasOf(gateway))}; then`,
    commandLine`  ip -4 address flush dev ${name}`,
    commandLine`  ip link set dev ${name} address ${bridgeMac(gateway)}`,
    commandLine`  echo 0 >${ipv4Setting(name, "forwarding")}`,
    "fi",
  ];
}

function addressAt(subnet: string, offset: number): string {
  return addressText(parseSubnet(subnet)!.first + offset);
}

function tableOf(id: string): string {
  return `sojourn_${id.slice(0, 10)}`;
}

function fileOf({ folder, id }: Gateway, ending: string): string {
  return join(folder, `dnsmasq-${id}.${ending}`);
}
