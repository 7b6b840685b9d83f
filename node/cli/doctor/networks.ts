/** Checks this host for settings that break the cluster's networks. Finds nothing on a host without networks. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { addressAt } from "../../../protocol/networks/subnets.ts";
import type { NetworkHost, NetworkRow } from "../../contract/api.ts";
import { ControlClient } from "../../contract/client.ts";
import { dnsPortRemedy, exitWords } from "../../contract/network-words.ts";
import { blockingMs, DEFAULT_ROUTE, listeners, routes } from "../../system/interfaces.ts";
import { installCommand, type PackageName } from "../../system/package-manager.ts";
import { type Finding, RUN_TIMEOUT_MS, type Run } from "./finding.ts";
import { closedTo, type Filter, filtersOf, type Packet } from "./firewall.ts";

/** A network that this host belongs to. `own` is this host's entry in it. */
export type OwnNetwork = NetworkRow & { own: NetworkHost };

type Probes = { run: Run; root: string };

/** libvirt's zone for firewalld admits DHCP and DNS, and forwards. */
const LIBVIRT_ZONE = "usr/lib/firewalld/zones/libvirt.xml";
const ANY_CONNECTION = { hook: "forward", protocol: "tcp", port: 443 } as const;
const [DNS_PORT, DHCP_PORT] = [53, 67];

/** Asks the daemon. Returns no networks if it does not answer. */
export async function networksAt(socketPath: string): Promise<OwnNetwork[]> {
  const signal = AbortSignal.timeout(RUN_TIMEOUT_MS);
  try {
    const client = await ControlClient.connect({ socketPath, signal });
    const answers = Promise.all([
      client.call("info", {}, { signal }),
      client.call("networks", {}, { signal }),
    ]);
    const [{ host }, networks] = await answers.finally(() => client.close());
    return networks.flatMap((network) =>
      network.hosts.filter((each) => each.host === host).map((own) => ({ ...network, own })),
    );
  } catch {
    return [];
  }
}

export async function examineNetworks(networks: readonly OwnNetwork[], probes: Probes): Promise<Finding[]> {
  if (networks.length === 0) return [];
  const filters = await filtersOf(probes.run);
  const present = networks.filter(({ own }) => own.role !== "none");
  return [
    ...networks.map(examineNetwork),
    ...present.flatMap(examineGuests),
    ...examineTaps(probes),
    ...present.flatMap((network) => examineVlans(network, probes)),
    ...present.flatMap((network) => examineSpanningTree(network, probes)),
    ...present.flatMap((network) => examineBridgeFilter(network, filters, probes)),
    ...present.flatMap((network) => examineGatewayFilter(network, filters, probes)),
    ...present.flatMap((network) => examineDnsPort(network, probes)),
    ...(present.some(({ subnet }) => subnet !== undefined) ? await examineGatewayPrograms(probes) : []),
  ];
}

function examineNetwork(network: OwnNetwork): Finding {
  const { name, links, own } = network;
  const { role, lan, problem, fault, remedy = "" } = own;
  const what = "network";
  if (role === "none")
    return {
      what,
      state: "missing",
      found: `${name}: ${problem}`,
      costs: "VMs on this network cannot move to this host",
      remedy,
    };
  if (fault !== undefined) {
    const costs = fault.isCutOff ? "VMs on this host are cut off" : "its VMs may reach only nearby machines";
    return { what, state: "limited", found: `${name}: ${fault.says}`, costs, remedy: fault.remedy };
  }
  if (problem !== undefined) {
    const costs = lan === undefined ? "this host cannot be its gateway" : "this host is not tied to the LAN";
    return { what, state: "limited", found: `${name}: ${problem}`, costs, remedy };
  }
  const down = links.filter(({ state, reason }) => state === "down" && reason !== undefined);
  if (down.length === 0) return { what, state: "ok", found: `${name}: ${exitWords(network)}` };
  return {
    what,
    state: "limited",
    found: `${name}: ${down.map(({ hostName, reason }) => `no link to ${hostName}: ${reason}`).join("; ")}`,
    costs: "VMs here do not reach the VMs there, nor a LAN or gateway behind that host",
    remedy: "`sojourn hosts` shows whether that host answers",
  };
}

function examineGuests({ name: network, own, guests = [] }: OwnNetwork): Finding[] {
  return guests.flatMap(({ name, host, problem, remedy = "" }): Finding[] => {
    if (host !== own.host || problem === undefined || problem === own.fault?.says) return [];
    return [
      {
        what: "network",
        state: "limited",
        found: `${network}: ${problem}`,
        costs: `${name} is cut off`,
        remedy,
      },
    ];
  });
}

function examineTaps({ root }: Probes): Finding[] {
  if (existsSync(join(root, "dev/net/tun"))) return [];
  const remedy = "modprobe tun; a container needs the device from its host";
  return [
    { what: "network", state: "missing", found: "no /dev/net/tun", costs: "no links to other hosts", remedy },
  ];
}

/** On a VLAN-filtering bridge, a new port gets only the default VLAN. Our taps get all VLANs; our veth does not. */
function examineVlans({ name, own: { lan } }: OwnNetwork, { root }: Probes): Finding[] {
  if (lan === undefined || lan === name) return [];
  const setting = join(root, "sys/class/net", lan, "bridge/vlan_filtering");
  if (!existsSync(setting) || readFileSync(setting, "utf8").trim() !== "1") return [];
  return [
    {
      what: "VLANs",
      state: "limited",
      found: `${lan} filters VLANs`,
      costs: `the VMs on ${name} reach only its default VLAN`,
      remedy: `for all VLANs, replace ${name} by a network with the bridge's name: ${toType`sojourn network create ${lan} --lan ${lan}`}`,
    },
  ];
}

/** If the network is named after the LAN's bridge, guests and links to other hosts are ports of that bridge. */
function examineSpanningTree({ name }: OwnNetwork, { root }: Probes): Finding[] {
  const seconds = blockingMs(name, root) / 1000;
  if (seconds === 0) return [];
  return [
    {
      what: "spanning tree",
      state: "limited",
      found: `${name} blocks each new port for ${seconds} s`,
      costs: "a VM that moves may be unreachable for that long",
      remedy: `unless ${name} has two cables into the LAN: ${toType`ip link set dev ${name} type bridge stp_state 0`}, and the same in the host's network settings`,
    },
  ];
}

/** With br_netfilter, which Docker loads, bridged frames also go through the firewall's forward chain. */
function examineBridgeFilter(
  { name, own }: OwnNetwork,
  filters: readonly Filter[],
  { root }: Probes,
): Finding[] {
  const setting = join(root, "proc/sys/net/bridge/bridge-nf-call-iptables");
  if (!existsSync(setting) || readFileSync(setting, "utf8").trim() !== "1") return [];
  return [...new Set([name, own.lan ?? name])].flatMap((bridge) =>
    closedTo([{ ...ANY_CONNECTION, from: bridge, to: bridge }], filters).map((filter): Finding => {
      const isDocker = filter.chains.has("DOCKER-USER");
      const chain = isDocker ? "DOCKER-USER" : "FORWARD";
      // Another zone of firewalld for the LAN's bridge would also change who reaches this host.
      const rules = [["iifname", bridge, "oifname", bridge]];
      const ofNft = bridge === own.lan ? undefined : nftRemedy(filter, { bridge, root, rules });
      return {
        what: "bridge filter",
        state: "missing",
        found: `frames on ${bridge} pass ${isDocker ? "Docker's" : "the"} firewall, whose ${chainWords(filter)} drops them`,
        costs: `the VMs on ${name} reach no other machine`,
        remedy:
          ofNft ??
          `${toType`iptables -I ${chain} -i ${bridge} -o ${bridge} -j ACCEPT`}, also with ip6tables, or the same in nftables`,
      };
    }),
  );
}

function examineGatewayFilter(
  { name, subnet }: OwnNetwork,
  filters: readonly Filter[],
  { root }: Probes,
): Finding[] {
  if (subnet === undefined) return [];
  const about = { what: "firewall", state: "limited" } as const;
  const guest = { from: name, source: addressAt(subnet, 2) };
  const to = routes().find((route) => route.subnet === DEFAULT_ROUTE)?.interfaceName ?? "";
  const outward: Packet[] = [
    { ...ANY_CONNECTION, ...guest, to },
    { ...ANY_CONNECTION, from: to, to: name, state: "established" },
  ];
  const inward: Packet[] = [
    { hook: "input", ...guest, protocol: "udp", port: DNS_PORT },
    { hook: "input", from: name, protocol: "udp", port: DHCP_PORT },
  ];
  const remedyWith = (filter: Filter, rules: string[][]) => nftRemedy(filter, { bridge: name, root, rules });
  return [
    ...closedTo(outward, filters).map((filter) => ({
      ...about,
      found: `${chainWords(filter)} drops what ${name} sends to the outside`,
      costs: "while this host is the gateway, the VMs reach only each other",
      remedy:
        remedyWith(filter, [
          ["iifname", name],
          ["oifname", name],
        ]) ??
        `${toType`iptables -I FORWARD -i ${name} -j ACCEPT`} and ${toType`iptables -I FORWARD -o ${name} -j ACCEPT`}`,
    })),
    ...closedTo(inward, filters).map((filter) => ({
      ...about,
      found: `${chainWords(filter)} drops what ${name} sends to this host`,
      costs: "while this host is the gateway, the VMs get neither addresses nor DNS",
      remedy:
        remedyWith(filter, [["iifname", name, "udp", "dport", "{ 53, 67 }"]]) ??
        toType`iptables -I INPUT -i ${name} -p udp -m multiport --dports 53,67 -j ACCEPT`,
    })),
  ];
}

/** Returns what to type so that the chain accepts what `rules` match; undefined for a chain of iptables. */
function nftRemedy(
  { table, name }: Filter,
  { bridge, root, rules }: { bridge: string; root: string; rules: readonly string[][] },
): string | undefined {
  if (table === undefined) return undefined;
  if (table[1] === "firewalld") {
    const zone = existsSync(join(root, LIBVIRT_ZONE)) ? "libvirt" : "trusted";
    const add = toType`firewall-cmd --permanent --zone ${zone} --change-interface ${bridge}`;
    return `${add} and \`firewall-cmd --reload\`${zone === "trusted" ? "; that zone opens all ports of this host to the VMs" : ""}`;
  }
  const commands = rules.map((rule) => toType`nft insert rule ${table} ${name} ${rule} accept`);
  return `${commands.join(" and ")}, and the same in the firewall's settings`;
}

function chainWords({ name, table }: Filter): string {
  return table === undefined ? `chain ${name}` : `chain ${name} of table ${table[1]}`;
}

/** A server that listens on all addresses leaves the gateway's dnsmasq no port. */
function examineDnsPort({ name, subnet }: OwnNetwork, { root }: Probes): Finding[] {
  if (
    subnet === undefined ||
    !listeners("tcp", root).some(({ port, isWildcard }) => port === DNS_PORT && isWildcard)
  )
    return [];
  const found = "another DNS server listens on all addresses of this host";
  return [
    {
      what: "gateway",
      state: "limited",
      found,
      costs: `this host cannot be the gateway of ${name}`,
      remedy: dnsPortRemedy(name),
    },
  ];
}

async function examineGatewayPrograms({ run }: Probes): Promise<Finding[]> {
  const packages: PackageName[] = [];
  if ((await run("dnsmasq", ["--version"])) === undefined) packages.push("dnsmasq-base");
  if ((await run("nft", ["--version"])) === undefined) packages.push("nftables");
  if (packages.length === 0) return [];
  const [found, remedy] = [`no ${packages.join(", no ")}`, `\`${installCommand(packages)}\``];
  return [
    { what: "gateway", state: "limited", found, costs: "this host cannot be a network's gateway", remedy },
  ];
}
