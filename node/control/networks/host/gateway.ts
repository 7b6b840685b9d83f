/**
 * Makes this host the gateway of a network without a LAN: its bridge takes the gateway's IP and MAC address, dnsmasq
 * answers DHCP and DNS, and nftables masquerades. All of that outlives the daemon.
 */

import { writeFileSync } from "node:fs";
import { commandLine } from "../../../../protocol/command-text.ts";
import { addressAt, overlap, parseSubnet, prefixLength } from "../../../../protocol/networks/subnets.ts";
import { interfaceCalled, routes } from "../../../system/interfaces.ts";
import { endChecksumOffload } from "../../../system/raw-socket.ts";
import { aliasOf, bridgeMac, ipv4Setting, macOf, type Site } from "./bridges.ts";
import { type Dhcp, dnsmasqFile, endDnsmasq, keepDnsmasq } from "./dnsmasq.ts";
import { Hindered, ip, keepTable } from "./programs.ts";
import { endProcess, hasAlias, scriptName, type UndoScripts } from "./undo-scripts.ts";

export type Gateway = Site & Dhcp;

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
 * flushed, and announces the gateway's MAC address again, unless `isRoutine`. Throws Hindered.
 */
export async function keepGateway(
  gateway: Gateway,
  scripts: UndoScripts,
  { isThorough, isRoutine }: { isThorough: boolean; isRoutine?: boolean },
): Promise<void> {
  const { id, name, subnet } = gateway;
  const script = scriptName("1-gateway", id);
  const mac = macOf("02", `${id} gateway`);
  const isNew = !scripts.has(script) || interfaceCalled(name)?.address !== mac;
  if (isNew) {
    refuseOverlap(gateway);
    await endDnsmasq(gateway);
    await scripts.undo(script);
  }
  await scripts.keep(script, undoLines(gateway));
  if (isNew || isThorough) {
    await keepTable(tableOf(id), rulesOf(gateway));
    writeFileSync(ipv4Setting(name, "forwarding"), "1");
    // No card finishes the checksums on the way to a guest, and some DHCP clients drop an answer without one.
    endChecksumOffload(name);
  }
  const hasAddress = routes().some((route) => route.interfaceName === name && route.subnet === subnet);
  if (isNew || !hasAddress || (isThorough && !isRoutine)) {
    // With this setting the kernel sends a gratuitous ARP whenever the MAC address is set, even to the same value.
    writeFileSync(ipv4Setting(name, "arp_notify"), "1");
    const own = gatewayAddress(subnet);
    await ip(`address replace ${own} broadcast + dev ${name}`, `link set dev ${name} address ${mac}`);
  }
  await keepDnsmasq(gateway, { isNew });
}

/**
 * Returns the firewall rules. Guests get no source port below 1024, which servers such as NFS trust as root's on this
 * host. A guest that uses a forwarded port is masqueraded too, or the answer would bypass the gateway.
 */
function rulesOf({ id, name, subnet, fixed }: Gateway): string {
  const table = `ip ${tableOf(id)}`;
  const forwards = fixed.flatMap(({ address, ports }) =>
    ports.map(({ protocol, port, toPort }) => `${protocol} dport ${port} dnat to ${address}:${toPort}`),
  );
  return `table ${table}
delete table ${table}
table ${table} {
  chain disguise {
    meta l4proto { tcp, udp, sctp } masquerade to :1024-65535
    masquerade
  }
  chain outward {
    type nat hook postrouting priority srcnat;
    ip saddr ${subnet} ip daddr != { ${subnet}, 224.0.0.0/3 } oifname != "${name}" goto disguise
    ip saddr ${subnet} ip daddr ${subnet} ct status dnat goto disguise
  }
  chain inward {
    type filter hook forward priority filter;
    oifname "${name}" iifname != "${name}" ct state != { established, related } ct status & dnat == 0 drop
  }
${forwards.length === 0 ? "" : forwardingChains(forwards)}}
`;
}

function forwardingChains(rules: readonly string[]): string {
  const hooked = ["prerouting", "output"].map(
    (hook) => `  chain ports_${hook} {
    type nat hook ${hook} priority -100;
    ip daddr != 127.0.0.0/8 fib daddr type local jump ports
  }
`,
  );
  return `  chain ports {\n    ${rules.join("\n    ")}\n  }\n${hooked.join("")}`;
}

function undoLines(gateway: Gateway): string[] {
  const { id, name } = gateway;
  const pidFile = dnsmasqFile(gateway, "pid");
  return [
    ...endProcess(pidFile, pidFile),
    commandLine`rm -f ${pidFile} ${dnsmasqFile(gateway, "leases")}`,
    commandLine`nft delete table ip ${tableOf(id)} 2>/dev/null || true`,
    `if ${hasAlias(name, aliasOf(gateway))}; then`,
    commandLine`  ip address del ${gatewayAddress(gateway.subnet)} dev ${name} 2>/dev/null || true`,
    commandLine`  ip link set dev ${name} address ${bridgeMac(gateway)}`,
    commandLine`  echo 0 >${ipv4Setting(name, "forwarding")}`,
    "fi",
  ];
}

function gatewayAddress(subnet: string): string {
  return `${addressAt(subnet, 1)}/${prefixLength(parseSubnet(subnet)!)}`;
}

function tableOf(id: string): string {
  return `sojourn_${id.slice(0, 10)}`;
}
