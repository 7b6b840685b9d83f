/** Reads this host's firewall, and follows an IPv4 packet through its chains. */

import { quietly } from "../../../protocol/errors.ts";
import { overlap } from "../../../protocol/networks/subnets.ts";
import type { Run } from "./finding.ts";

/** `from` and `to` are interfaces. A rule that asks for a missing field does not apply. */
export type Packet = {
  hook: "input" | "forward";
  from?: string;
  to?: string;
  source?: string;
  protocol: "tcp" | "udp";
  port: number;
  /** By default the packet opens a connection. */
  state?: "established";
};

type Verdict = "accept" | "drop" | "return" | { chain: string; isGoto: boolean };
/** Returns undefined if the rule does not apply, or has a condition that is not understood here. */
type Rule = (packet: Packet) => Verdict | undefined;
type Chains = Map<string, Rule[]>;

/** A base chain. `table` is its family and table in nftables; undefined for iptables. `chains`: all of that table. */
export type Filter = {
  hook: string;
  name: string;
  table?: readonly [string, string];
  dropsByDefault: boolean;
  chains: Chains;
};

type NftChain = {
  family: string;
  table: string;
  name: string;
  type?: string;
  hook?: string;
  policy?: string;
};
type NftRule = { family: string; table: string; chain: string; expr: NftStatement[] };
type NftKey = {
  meta?: { key: string };
  ct?: { key: string };
  payload?: { protocol?: string; field?: string };
};
type NftValue =
  | string
  | number
  | NftValue[]
  | { set?: NftValue[]; range?: [number, number]; prefix?: { addr: string; len: number } };
type NftStatement = {
  match?: { op: string; left: NftKey; right: NftValue };
  vmap?: { key: NftKey; data: { set?: [NftValue, NftStatement][] } };
  jump?: { target: string };
  goto?: { target: string };
};

/** Reads the firewall with iptables and with nft, because a host may have only one of them, or rules in both. */
export async function filtersOf(run: Run): Promise<Filter[]> {
  const ofIptables = iptablesFilters((await run("iptables", ["-S"])) ?? "");
  const ofNft = nftFilters((await run("nft", ["--json", "--terse", "list", "ruleset"])) ?? "");
  const isListed = ({ name, table }: Filter): boolean =>
    table?.join() === "ip,filter" && ofIptables.some((each) => each.name === name);
  return [...ofIptables, ...ofNft.filter((filter) => !isListed(filter))];
}

/** Returns the base chains that drop or reject one of the packets. */
export function closedTo(packets: readonly Packet[], filters: readonly Filter[]): Filter[] {
  return filters.filter(({ hook, name, chains, dropsByDefault }) =>
    packets.some((packet) => packet.hook === hook && (isDropped(packet, name, chains) ?? dropsByDefault)),
  );
}

/** Returns undefined if the chain leaves the decision to its caller. The kernel allows no circle of chains. */
function isDropped(packet: Packet, chain: string, chains: Chains): boolean | undefined {
  for (const rule of chains.get(chain) ?? []) {
    const verdict = rule(packet);
    if (verdict === undefined) continue;
    if (typeof verdict === "string") return verdict === "return" ? undefined : verdict === "drop";
    const outcome = isDropped(packet, verdict.chain, chains);
    if (outcome !== undefined || verdict.isGoto) return outcome;
  }
  return undefined;
}

function iptablesFilters(text: string): Filter[] {
  const chains: Chains = new Map([...text.matchAll(/^-N (\S+)$/gm)].map(([, name = ""]) => [name, []]));
  for (const [, chain = "", words = ""] of text.matchAll(/^-A (\S+) (.*)$/gm))
    addRule(chains, chain, iptablesRule(words));
  return [...text.matchAll(/^-P (INPUT|FORWARD) (\w+)$/gm)].map(([, name = "", policy]) => ({
    hook: name.toLowerCase(),
    name,
    dropsByDefault: policy === "DROP",
    chains,
  }));
}

const TARGETS: ReadonlyMap<string, Verdict> = new Map([
  ["accept", "accept"],
  ["drop", "drop"],
  ["reject", "drop"],
  ["return", "return"],
]);

function iptablesRule(line: string): Rule {
  const [, conditions = "", how, target = ""] =
    /^(.*?) ?-([jg]) (\S+)/.exec(line.replace(/"(?:[^"\\]|\\.)*"/g, "text")) ?? [];
  const options = [...conditions.matchAll(/(! )?(-\S+)(?: ([^-!\s]\S*))?/g)];
  const verdict = TARGETS.get(target.toLowerCase()) ?? { chain: target, isGoto: how === "g" };
  return (packet) =>
    options.every(
      ([, not, option = "", value = ""]) => fitsOption(packet, option, value) === (not === undefined),
    )
      ? verdict
      : undefined;
}

function fitsOption(
  { hook, from, to, source, protocol, port, state }: Packet,
  option: string,
  value: string,
): boolean | undefined {
  switch (option) {
    case "-m":
    case "--comment":
      return true;
    case "-i":
    case "-o":
      return fits(option === "-i" ? from : to, value.replace(/\+$/, "*"));
    case "-s":
      return overlap(value, `${source}/32`);
    case "-p":
      return value === protocol;
    case "--dport":
    case "--dports":
      return value.split(",").some((ports) => {
        const [first = 0, last = first] = ports.split(":").map(Number);
        return fits(port, { range: [first, last] });
      });
    case "--state":
    case "--ctstate":
      return value.split(",").includes(state?.toUpperCase() ?? "NEW");
    case "--dst-type":
      return value.split(",").includes(hook === "input" ? "LOCAL" : "UNICAST");
    case "--physdev-is-bridged":
      return from === to;
    default:
      return undefined;
  }
}

function nftFilters(json: string): Filter[] {
  const items =
    quietly(() => (JSON.parse(json) as { nftables: { chain?: NftChain; rule?: NftRule }[] }).nftables) ?? [];
  const tables = new Map<string, Chains>();
  const chainsOf = ({ family, table }: NftChain | NftRule): Chains => {
    const key = `${family} ${table}`;
    return tables.set(key, tables.get(key) ?? new Map()).get(key)!;
  };
  for (const { rule } of items)
    if (rule) addRule(chainsOf(rule), rule.chain, (packet) => nftVerdict(packet, rule.expr));
  return items.flatMap(({ chain }): Filter[] => {
    if (chain?.hook === undefined || chain.type !== "filter") return [];
    const { hook, name, family, table, policy } = chain;
    if (!["ip", "inet"].includes(family) || table.startsWith("sojourn_")) return [];
    return [
      { hook, name, table: [family, table], dropsByDefault: policy === "drop", chains: chainsOf(chain) },
    ];
  });
}

function nftVerdict(packet: Packet, statements: readonly NftStatement[]): Verdict | undefined {
  for (const statement of statements) {
    const { match, vmap, jump, goto } = statement;
    const [kind = ""] = Object.keys(statement);
    if (match !== undefined) {
      const value = fieldOf(packet, match.left);
      const isKnown =
        value !== undefined && ["==", "in", "!="].includes(match.op) && !`${match.right}`.startsWith("@");
      if (!isKnown || fits(value, match.right) === (match.op === "!=")) return undefined;
    } else if (vmap !== undefined) {
      const entry = vmap.data.set?.find(([key]) => fits(fieldOf(packet, vmap.key), key));
      return entry && nftVerdict(packet, [entry[1]]);
    } else if (jump ?? goto) return { chain: (jump ?? goto)!.target, isGoto: goto !== undefined };
    else if (kind !== "counter" && kind !== "log") return TARGETS.get(kind);
  }
  return undefined;
}

function fieldOf(
  { from = "", to = "", source, protocol, port, state }: Packet,
  { meta, ct, payload }: NftKey,
): string | number | undefined {
  const fields: Record<string, string | number | undefined> = {
    iif: from,
    iifname: from,
    oif: to,
    oifname: to,
    nfproto: "ipv4",
    l4proto: protocol,
    state: state ?? "new",
    "ip protocol": protocol,
    "ip saddr": source,
    "th dport": port,
    [`${protocol} dport`]: port,
  };
  return fields[meta?.key ?? ct?.key ?? `${payload?.protocol} ${payload?.field}`];
}

function fits(value: string | number | undefined, wanted: NftValue): boolean {
  if (value === undefined) return false;
  if (typeof wanted === "string" && wanted.endsWith("*")) return `${value}`.startsWith(wanted.slice(0, -1));
  if (typeof wanted !== "object") return value === wanted;
  if (Array.isArray(wanted)) return wanted.some((each) => fits(value, each));
  const { set = [], range, prefix } = wanted;
  if (prefix !== undefined) return overlap(`${prefix.addr}/${prefix.len}`, `${value}/32`);
  return range === undefined ? fits(value, set) : range[0] <= Number(value) && Number(value) <= range[1];
}

function addRule(chains: Chains, chain: string, rule: Rule): void {
  if (!chains.has(chain)) chains.set(chain, []);
  chains.get(chain)!.push(rule);
}
