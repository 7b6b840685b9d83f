/** Finds what is wrong with the cluster's networks, for `status`. */

import { toType } from "../../../protocol/command-text.ts";
import { portText } from "../../../protocol/networks/reservations.ts";
import type { NetworkRow, StatusProblem } from "../../contract/api.ts";
import { named } from "../words.ts";

/** `ownNetworkProblems`: those that only this host can know of its VMs. */
type Facts = { networks?: readonly NetworkRow[]; ownNetworkProblems?: readonly StatusProblem[] };

/** As in the schema of `StatusProblem`. */
const DOMAINS_MAX = 100;

export function networkProblems({ networks = [], ownNetworkProblems = [] }: Facts): StatusProblem[] {
  const rules = [cutOff, faultyHosts, linksDown, lacking, busyPorts];
  return [...namesakes(networks), ...rules.flatMap((rule) => networks.flatMap(rule)), ...ownNetworkProblems];
}

/** Whether a VM on the network is cut off from its LAN, or from the outside. */
export function isCutOff(network: NetworkRow): boolean {
  return cutOff(network).length > 0;
}

/** Returns the fields with which a problem names its VMs. */
export function about(all: readonly { name: string }[]): { domain?: string; domains: string[] } {
  const names = [...new Set(all.map(({ name }) => name))].sort();
  return { ...(names.length === 1 && { domain: names[0]! }), domains: names.slice(0, DOMAINS_MAX) };
}

function hasExit({ hosts }: NetworkRow): boolean {
  return hosts.some(({ role, isAlive }) => isAlive && (role === "tied" || role === "gateway"));
}

function namesakes(networks: readonly NetworkRow[]): StatusProblem[] {
  return [...Map.groupBy(networks, ({ name }) => name)].flatMap(([name, all]) => {
    if (all.length < 2) return [];
    const sides = all.map(({ hosts }) =>
      named(hosts.filter(({ role }) => role !== "none").map(({ hostName }) => hostName)),
    );
    return {
      code: "NETWORK_TWICE",
      isUrgent: true,
      says: `${all.length} separate networks are called ${name}: one on ${sides.join(", and one on ")}`,
      remedy: `run ${toType`sojourn network remove ${name}`} on a host of the network that you do not need; its hosts then join the other`,
    };
  });
}

function cutOff(network: NetworkRow): StatusProblem[] {
  const { name, subnet, domains, guests = [] } = network;
  const entry = { code: "NETWORK_CUT_OFF", isUrgent: true } as const;
  const lost = guests.filter(({ problem }) => problem !== undefined);
  if (lost.length > 0)
    return [...Map.groupBy(lost, ({ problem }) => problem)].map(([problem, all]) => {
      const subject = about(all);
      const from = subnet === undefined ? `the LAN of ${name}` : `the outside of ${name}`;
      const says = `${named(subject.domains)} ${subject.domain ? "is" : "are"} cut off from ${from}: ${problem}`;
      return { ...entry, ...subject, host: all[0]!.hostName, says, remedy: all[0]!.remedy ?? "" };
    });
  // A host takes the gateway over as soon as one of its VMs starts.
  const isAsleep =
    subnet !== undefined && guests.length >= domains && !guests.some(({ isRunning }) => isRunning);
  if (domains === 0 || isAsleep || hasExit(network)) return [];
  if (subnet !== undefined) {
    const says = `The network ${name} has no gateway, so its VMs reach only each other`;
    return [{ ...entry, says, remedy: "`sojourn network list` says why no host takes over" }];
  }
  const says = `No host that is tied to the LAN of ${name} answers, so its VMs reach only each other`;
  return [
    {
      ...entry,
      says,
      remedy: `${toType`sojourn network attach ${name} --lan BRIDGE`} on another host of that LAN`,
    },
  ];
}

/** Reports a silent router, and hosts where a VM would be cut off after its next start, migration or failover. */
function faultyHosts({ name, hosts, guests = [] }: NetworkRow): StatusProblem[] {
  const told = new Set(guests.map(({ problem }) => problem));
  const faulty = hosts.filter(({ fault }) => fault !== undefined && !told.has(fault.says));
  return [...Map.groupBy(faulty, ({ fault }) => fault!.says).values()].map((all): StatusProblem => {
    const { says, remedy, isCutOff } = all[0]!.fault!;
    const [host, where] = [all[0]!.hostName, named(all.map(({ hostName }) => hostName))];
    if (isCutOff)
      return {
        code: "NETWORK_LACKING",
        isUrgent: false,
        host,
        says: `A VM on ${name} would be cut off on ${where}: ${says}`,
        remedy,
      };
    return {
      code: "NETWORK_NO_ROUTER",
      isUrgent: guests.some(({ isRunning }) => isRunning),
      host,
      says: `The VMs on ${name} may reach only nearby machines: on ${where}, ${says}`,
      remedy,
    };
  });
}

function busyPorts({ name: network, hosts, fixed = [] }: NetworkRow): StatusProblem[] {
  const host = hosts.find(({ role, isAlive }) => role === "gateway" && isAlive)?.hostName ?? "";
  return fixed.flatMap(({ name, ports }) =>
    ports
      .filter(({ isBusy }) => isBusy)
      .map(portText)
      .map(
        (port): StatusProblem => ({
          code: "NETWORK_PORT_BUSY",
          isUrgent: true,
          domain: name,
          host,
          says: `Port ${port} is not forwarded to ${name}, because the gateway ${host} uses it itself`,
          remedy: `end the program that listens there; or ${toType`sojourn network release ${network} --vm ${name} --port ${port}`}, and forward another port`,
        }),
      ),
  );
}

/** Ignore a link between hosts without VMs, which only a failover would use. Silent hosts are reported elsewhere. */
function linksDown({ name, hosts, links }: NetworkRow): StatusProblem[] {
  const reported = new Set<string>();
  return hosts
    .filter(({ isAlive }) => isAlive)
    .flatMap(({ hostName, domains, linksDown: peers }): StatusProblem[] => {
      const fresh = peers.filter((peer) => !reported.has(`${peer} ${hostName}`));
      for (const peer of fresh) reported.add(`${hostName} ${peer}`);
      if (fresh.length === 0) return [];
      const others = hosts.filter((other) => fresh.includes(other.hostName));
      const reason = links.find(
        (link) => link.state === "down" && [hostName, ...fresh].includes(link.hostName),
      )?.reason;
      return [
        {
          code: "NETWORK_LINK_DOWN",
          isUrgent: others.some((other) => other.isAlive && domains + other.domains > 0),
          host: hostName,
          says: `In the network ${name}, ${hostName} has no link to ${named(fresh)}${reason === undefined ? "" : `: ${reason}`}`,
          remedy: "the hosts try again by themselves; `sojourn doctor` on both looks for the cause",
        },
      ];
    });
}

/** Reports hosts that lack the network or cannot attach it to their LAN, with one notice for each problem. */
function lacking({ name, hosts }: NetworkRow): StatusProblem[] {
  const troubled = hosts.filter(
    ({ isAlive, problem, role, lan }) =>
      isAlive && problem !== undefined && (role === "none" || lan !== undefined),
  );
  return [...Map.groupBy(troubled, ({ problem }) => problem).values()].map((all) => {
    const { hostName, problem, remedy = "", lan } = all[0]!;
    const where = named(all.map((each) => each.hostName));
    return {
      code: "NETWORK_LACKING",
      isUrgent: lan !== undefined,
      host: hostName,
      says: `The network ${name} is ${lan === undefined ? "missing" : "not tied to its LAN"} on ${where}: ${problem}`,
      remedy,
    };
  });
}
