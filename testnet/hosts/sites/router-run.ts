/** Counts how many connections between two sites are direct, for each kind of router. */

import { createGuest, dataMeetings, type Figure, MIB, verifies } from "./moves.ts";
import type { SiteCluster } from "./site-cluster.ts";
import type { Layout } from "./sites.ts";

export const ROUTER_SITES: Layout = {
  publicHosts: ["hub"],
  sites: {
    a: { router: "keep", hosts: ["a1"] },
    b: { router: "keep", hosts: ["b1"] },
    c: { router: "shift", hosts: ["c1"] },
    d: { router: "keep", carrier: "shift", hosts: ["d1"] },
    // No punch passes these two routers by IPv4.
    e: { router: "random", hasIpv6: true, hosts: ["e1"] },
    f: { router: "random", hasIpv6: true, hosts: ["f1"] },
  },
};

const CONNECTIONS = 20;
const DIRECT_MIN = 19;

type Pair = { what: string; hosts: readonly [string, string]; isRelayed?: true };

const PAIRS: readonly Pair[] = [
  { what: "both routers keep ports", hosts: ["a1", "b1"] },
  { what: "one keeps, one shifts", hosts: ["b1", "c1"] },
  { what: "one shifts, two in a row", hosts: ["c1", "d1"] },
  { what: "IPv6, stateful firewalls", hosts: ["e1", "f1"] },
  { what: "one takes random ports", hosts: ["f1", "a1"], isRelayed: true },
];

export async function routerRun(cluster: SiteCluster): Promise<Figure[]> {
  return Promise.all(PAIRS.map((pair) => countWays(cluster, pair)));
}

/** Moves a guest to and fro until its migrations have made enough connections. A failed migration rejects. */
async function countWays(cluster: SiteCluster, { what, hosts, isRelayed }: Pair): Promise<Figure> {
  const domain = hosts.join("-");
  let [here, there] = [cluster.host(hosts[0]), cluster.host(hosts[1])];
  await createGuest(here, domain, MIB);
  for (let moves = 0; moves < CONNECTIONS && dataMeetings(here, there).length < CONNECTIONS; moves++) {
    await here.call("migrate", { domain, to: there.name });
    [here, there] = [there, here];
  }
  const meetings = dataMeetings(here, there).slice(0, CONNECTIONS);
  const direct = meetings.filter(({ way }) => way === "punched").length;
  const isWhole = meetings.length === CONNECTIONS && (await verifies(here, domain));
  return {
    what: `direct connections: ${what}`,
    value: `${direct} of ${meetings.length}`,
    limit: isRelayed ? "all relayed" : `at least ${DIRECT_MIN} of ${CONNECTIONS}`,
    holds: isWhole && (isRelayed ? direct === 0 : direct >= DIRECT_MIN),
  };
}
