/** Finds what is wrong with the cluster's networks, for `status`. */

import { toType } from "../../../protocol/command-text.ts";
import type { NetworkRow, Want } from "../../contract/api.ts";
import { named } from "../words.ts";

export function networkProblems({ networks = [] }: { networks?: readonly NetworkRow[] }): Want[] {
  return [...namesakes(networks), ...[cutOff, linksDown, lacking].flatMap((rule) => networks.flatMap(rule))];
}

/** Whether the network's guests can reach the outside, through a live gateway or LAN-attached host. */
export function hasExit({ hosts }: NetworkRow): boolean {
  return hosts.some(({ role, isAlive }) => isAlive && (role === "tied" || role === "gateway"));
}

function namesakes(networks: readonly NetworkRow[]): Want[] {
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

function cutOff(network: NetworkRow): Want[] {
  const { name, subnet, domains } = network;
  if (domains === 0 || hasExit(network)) return [];
  const want = { code: "NETWORK_CUT_OFF", isUrgent: true } as const;
  if (subnet !== undefined) {
    const says = `The network ${name} has no gateway, so its VMs reach only each other`;
    return [{ ...want, says, remedy: "`sojourn network list` says why no host takes over" }];
  }
  const says = `No host that is tied to the LAN of ${name} answers, so its VMs reach only each other`;
  return [
    {
      ...want,
      says,
      remedy: `${toType`sojourn network attach ${name} --lan BRIDGE`} on another host of that LAN`,
    },
  ];
}

/** Ignore a link between hosts without VMs, which only a failover would use. Silent hosts are reported elsewhere. */
function linksDown({ name, hosts, links }: NetworkRow): Want[] {
  const reported = new Set<string>();
  return hosts
    .filter(({ isAlive }) => isAlive)
    .flatMap(({ hostName, domains, linksDown: peers }): Want[] => {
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
function lacking({ name, hosts }: NetworkRow): Want[] {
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
