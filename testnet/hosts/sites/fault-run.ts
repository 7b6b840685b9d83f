/** Breaks relays and routers during migrations between sites, and measures how long their data stands still. */

import { pause, until } from "../../harness/waiting.ts";
import {
  beginSlowly,
  createGuest,
  cutRelay,
  type Figure,
  MIB,
  secondsUntilDataArrives,
  verifies,
} from "./moves.ts";
import type { SiteCluster, SiteClusterOptions } from "./site-cluster.ts";
import type { Layout } from "./sites.ts";

export const FAULT_SITES: Layout = {
  publicHosts: ["hub1", "hub2"],
  sites: {
    a: { router: "keep", hosts: ["a1"] },
    b: { router: "keep", hosts: ["b1"] },
    c: { router: "random", hosts: ["c1"] },
  },
};

const STANDSTILL_SECONDS_MAX = 10;
/** Longer than the time after which a migration takes a silent connection for dead. */
const OUTAGE_MS = 20_000;
/** The slow migrations last longer than all their faults. */
const FILL_BYTES = 64 * MIB;

export async function faultRun(cluster: SiteCluster): Promise<Figure[]> {
  const { sites } = cluster;
  const figures: Figure[] = [];
  const measure = async (what: string, to: string, secondsMax = STANDSTILL_SECONDS_MAX): Promise<void> => {
    const seconds = await secondsUntilDataArrives(cluster, to);
    const limit = `at most ${secondsMax} s`;
    figures.push({ what, value: `${seconds.toFixed(1)} s`, limit, holds: seconds <= secondsMax });
  };
  const verify = async (host: string): Promise<void> => {
    const holds = await verifies(cluster.host(host), "web");
    figures.push({ what: `the guest verifies on ${host}`, value: holds ? "yes" : "no", limit: "yes", holds });
  };
  await createGuest(cluster.host("b1"), "web", FILL_BYTES);

  const punched = await beginSlowly(cluster, { domain: "web", from: "b1", to: "a1" });
  sites.forget("a");
  await measure("standstill: a router forgets its connections", "a1");
  sites.renumber("b");
  await measure("standstill: a router gets a new address", "a1");
  await punched.finish();
  await verify("a1");

  const relayed = await beginSlowly(cluster, { domain: "web", from: "a1", to: "c1" });
  await cutRelay(cluster, "a1", "c1");
  await measure("standstill: one of two relays loses power", "c1");
  const last = await cutRelay(cluster, "a1", "c1");
  await pause(OUTAGE_MS);
  await cluster.powerOn(last);
  await measure("standstill: after the only relay is back", "c1", 30);
  await relayed.finish();
  await verify("c1");
  return figures;
}

export const NO_WAY_SITES: SiteClusterOptions = {
  publicHosts: ["hub"],
  sites: { a: { router: "random", hosts: ["a1"] }, b: { router: "random", hosts: ["b1"] } },
  each: { hub: { config: { relay: { carries: "nothing" } } } },
};

/** Two hosts have no way to each other. `status` must say so on every host, although no one has tried to migrate. */
export async function noWayRun(cluster: SiteCluster): Promise<Figure[]> {
  const beganMs = performance.now();
  for (const host of cluster.hosts) {
    await until(`the status of ${host.name} names the pair`, async () => {
      const { wants } = await host.call("status", {});
      const isPair = (says: string): boolean => says.includes("a1") && says.includes("b1");
      return wants.some(({ code, says }) => code === "NO_WAY" && isPair(says)) || undefined;
    });
  }
  const seconds = (performance.now() - beganMs) / 1000;
  const what = "every host's status names a pair without a way";
  return [{ what, value: `after ${seconds.toFixed(0)} s`, limit: "at most 60 s", holds: seconds <= 60 }];
}
