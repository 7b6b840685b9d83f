/** Checks this host for settings that break the cluster's networks. Finds nothing on a host without networks. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import type { NetworkHost, NetworkRow } from "../../contract/api.ts";
import { ControlClient } from "../../contract/client.ts";
import { exitWords } from "../../contract/network-words.ts";
import { blockingMs } from "../../system/interfaces.ts";
import { type Finding, RUN_TIMEOUT_MS, type Run } from "./finding.ts";

/** A network that this host belongs to. `own` is this host's entry in it. */
export type OwnNetwork = NetworkRow & { own: NetworkHost };

type Probes = { run: Run; root: string };

/** A base chain of the firewall that drops whatever its rules do not accept. `rules`: all rules of its table, as text. */
type Filter = { hook: string; name: string; rules: string };

type NftChain = { family: string; table: string; name: string; hook?: string; policy?: string };

/** Asks the daemon. Returns no networks if it does not answer, or is of an earlier version. */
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
  const filters = await filtersOf(probes);
  const present = networks.filter(({ own }) => own.role !== "none");
  return [
    ...networks.map(examineNetwork),
    ...examineTaps(probes),
    ...present.flatMap((network) => examineVlans(network, probes)),
    ...present.flatMap((network) => examineSpanningTree(network, probes)),
    ...present.flatMap((network) => examineBridgeFilter(network, filters, probes)),
    ...present.flatMap((network) => examineGatewayFilter(network, filters)),
    ...(present.some(({ subnet }) => subnet !== undefined) ? await examineGatewayPrograms(probes) : []),
  ];
}

function examineNetwork(network: OwnNetwork): Finding {
  const { name, links, own } = network;
  const { role, lan, problem, remedy = "" } = own;
  const what = "network";
  if (role === "none")
    return {
      what,
      state: "missing",
      found: `${name}: ${problem}`,
      costs: "VMs on this network cannot move to this host",
      remedy,
    };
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
    closedTo(bridge, "forward", filters).map((filter): Finding => {
      const isDocker = filter.rules.includes("DOCKER-USER");
      const chain = isDocker ? "DOCKER-USER" : "FORWARD";
      return {
        what: "bridge filter",
        state: "missing",
        found: `frames on ${bridge} pass ${isDocker ? "Docker's" : "the"} firewall, whose ${filter.name} drops them`,
        costs: `the VMs on ${name} reach no other machine`,
        remedy: `${toType`iptables -I ${chain} -i ${bridge} -o ${bridge} -j ACCEPT`}, also with ip6tables, or the same in nftables`,
      };
    }),
  );
}

function examineGatewayFilter({ name, subnet }: OwnNetwork, filters: readonly Filter[]): Finding[] {
  if (subnet === undefined) return [];
  const about = { what: "firewall", state: "limited" } as const;
  return [
    ...closedTo(name, "forward", filters).map((filter) => ({
      ...about,
      found: `${filter.name} drops what ${name} sends to the outside`,
      costs: "while this host is the gateway, the VMs reach only each other",
      remedy: `${toType`iptables -I FORWARD -i ${name} -j ACCEPT`}, and the same with -o`,
    })),
    ...closedTo(name, "input", filters).map((filter) => ({
      ...about,
      found: `${filter.name} drops what ${name} sends to this host`,
      costs: "while this host is the gateway, the VMs get neither addresses nor DNS",
      remedy: `${toType`iptables -I INPUT -i ${name} -p udp -m multiport --dports 53,67 -j ACCEPT`}, or the same in nftables`,
    })),
  ];
}

async function examineGatewayPrograms({ run }: Probes): Promise<Finding[]> {
  const packages: string[] = [];
  if ((await run("dnsmasq", ["--version"])) === undefined) packages.push("dnsmasq-base");
  if ((await run("nft", ["--version"])) === undefined) packages.push("nftables");
  if (packages.length === 0) return [];
  const [found, remedy] = [`no ${packages.join(", no ")}`, toType`apt install ${packages}`];
  return [
    { what: "gateway", state: "limited", found, costs: "this host cannot be a network's gateway", remedy },
  ];
}

/** Returns the chains at this netfilter hook that drop by default. Skips tables with a rule for the bridge. */
function closedTo(bridge: string, hook: string, filters: readonly Filter[]): Filter[] {
  const isNamed = (rules: string): boolean => rules.split(/[\s"]+/).includes(bridge);
  return filters.filter((filter) => filter.hook === hook && !isNamed(filter.rules));
}

/** Reads the firewall with iptables and with nft, because a host may have only one of them, or rules in both. */
async function filtersOf({ run }: Probes): Promise<Filter[]> {
  const rules = (await run("iptables", ["-S"])) ?? "";
  const filters = [...rules.matchAll(/^-P (INPUT|FORWARD) DROP$/gm)].map(([, chain = ""]) => ({
    hook: chain.toLowerCase(),
    name: `chain ${chain}`,
    rules,
  }));
  const chains = (await run("nft", ["--json", "list", "chains"])) ?? '{"nftables":[]}';
  for (const { chain } of (JSON.parse(chains) as { nftables: { chain?: NftChain }[] }).nftables) {
    if (chain?.policy !== "drop" || chain.hook === undefined || !["ip", "inet"].includes(chain.family))
      continue;
    if (filters.some(({ name }) => name === `chain ${chain.name}`)) continue;
    const table = (await run("nft", ["list", "table", chain.family, chain.table])) ?? "";
    filters.push({ hook: chain.hook, name: `chain ${chain.name} of table ${chain.table}`, rules: table });
  }
  return filters;
}
