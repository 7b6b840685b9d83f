/** Compares the rates of a relayed, a punched and a direct migration, and watches a lease beside a full relayed link. */

import { ProcessMeter } from "../../bench/process-meter.ts";
import { median } from "../../harness/figures/statistics.ts";
import { until } from "../../harness/waiting.ts";
import { createGuest, dataMeetings, type Figure, MIB, receivedBytes, verifies } from "./moves.ts";
import type { SiteCluster } from "./site-cluster.ts";
import type { Layout } from "./sites.ts";

export const RATE_SITES: Layout = {
  publicHosts: ["hub"],
  sites: {
    a: { router: "keep", hosts: ["a1"] },
    b: { router: "keep", hosts: ["b1"] },
    c: { router: "random", hosts: ["c1"] },
  },
};

export type RateOptions = { bitsPerSecond: number; fillBytes: number; rounds: number };

const PUNCHED_SHARE_MIN = 0.95;
const RELAYED_SHARE_MIN = 0.75;
const RELAY_SECONDS_PER_GB_MAX = 2;
/** The relay's uplink needs about 25 s for the guest that fills it, which is longer than a lease. */
const FULL_LINK = { bitsPerSecond: 8_000_000, fillBytes: 24 * MIB };

type Hop = { bytesPerSecond: number; hubSecondsPerGb: number };

export async function rateRun(cluster: SiteCluster, options: RateOptions): Promise<Figure[]> {
  const { bitsPerSecond, fillBytes, rounds } = options;
  for (const uplink of ["hub", "a", "b", "c"]) await cluster.sites.shape(uplink, { bitsPerSecond });
  const hops = { relayed: [] as Hop[], punched: [] as Hop[], direct: [] as Hop[] };
  for (let round = 0; round < rounds; round++) {
    const domain = `large-${round}`;
    await createGuest(cluster.host("c1"), domain, fillBytes);
    // Each hop is a first visit, so each sends the whole disk.
    hops.relayed.push(await hop(cluster, { domain, from: "c1", to: "a1", way: "relayed" }));
    hops.punched.push(await hop(cluster, { domain, from: "a1", to: "b1", way: "punched" }));
    hops.direct.push(await hop(cluster, { domain, from: "b1", to: "hub", way: undefined }));
    if (!(await verifies(cluster.host("hub"), domain))) throw new Error(`${domain} is damaged`);
    await cluster.host("hub").call("stop", { domain });
  }
  const rateOf = (all: readonly Hop[]): number => median(all.map(({ bytesPerSecond }) => bytesPerSecond));
  const share = (what: "punched" | "relayed", least: number): Figure => {
    const [own, direct] = [rateOf(hops[what]), rateOf(hops.direct)];
    const value = `${(own / direct).toFixed(2)}: ${(own / 1e6).toFixed(1)} of ${(direct / 1e6).toFixed(1)} MB/s`;
    return {
      what: `rate, ${what} by direct`,
      value,
      limit: `at least ${least}`,
      holds: own / direct >= least,
    };
  };
  const seconds = median(hops.relayed.map(({ hubSecondsPerGb }) => hubSecondsPerGb));
  return [
    share("punched", PUNCHED_SHARE_MIN),
    share("relayed", RELAYED_SHARE_MIN),
    {
      what: "the relay's processor time",
      value: `${seconds.toFixed(2)} s/GB`,
      limit: `at most ${RELAY_SECONDS_PER_GB_MAX} s/GB`,
      holds: seconds <= RELAY_SECONDS_PER_GB_MAX,
    },
  ];
}

async function hop(
  cluster: SiteCluster,
  { domain, from, to, way }: { domain: string; from: string; to: string; way: string | undefined },
): Promise<Hop> {
  const [source, destination] = [cluster.host(from), cluster.host(to)];
  const hubPids = cluster.host("hub").pids();
  const [earlier, receivedBefore] = [dataMeetings(source, destination).length, receivedBytes(cluster, to)];
  const [meter, beganMs] = [new ProcessMeter(() => hubPids), performance.now()];
  const { diskBytesSent, memoryBytesSent } = await source.call("migrate", { domain, to });
  const [seconds, hubSeconds] = [(performance.now() - beganMs) / 1000, meter.end()];
  const bytes = diskBytesSent + memoryBytesSent;
  const received = receivedBytes(cluster, to) - receivedBefore;
  if (Math.abs(received / bytes - 1) > 0.1)
    throw new Error(`${from} sent ${bytes} bytes; ${to} got ${received}`);
  const ways = new Set(
    dataMeetings(source, destination)
      .slice(earlier)
      .map((meeting) => meeting.way),
  );
  if ([...ways].join() !== (way ?? ""))
    throw new Error(`the way from ${from} to ${to} was ${[...ways].join()}`);
  return { bytesPerSecond: bytes / seconds, hubSecondsPerGb: hubSeconds / (bytes / 1e9) };
}

/** A guest's host reaches both other voters through the relay, whose uplink another guest's migration fills. */
export async function leaseRun(cluster: SiteCluster): Promise<Figure[]> {
  const owner = cluster.host("c1");
  await createGuest(owner, "guarded", MIB);
  await createGuest(owner, "moved", FULL_LINK.fillBytes);
  await owner.call("protect", { domain: "guarded", host: "a1", everyMs: 60_000 });
  await owner.call("guard", { domain: "guarded", witnesses: ["b1"] });
  const leaseSeconds = async (): Promise<number> =>
    (await owner.call("show", { domain: "guarded" })).restart?.leaseSeconds ?? 0;
  await until("the first lease", async () => (await leaseSeconds()) > 0 || undefined);
  await cluster.sites.shape("hub", FULL_LINK);
  let [shortest, hasEnded] = [Number.POSITIVE_INFINITY, false];
  const migration = owner.call("migrate", { domain: "moved", to: "a1" }).finally(() => {
    hasEnded = true;
  });
  const watch = until("the migration ends", async () => {
    shortest = Math.min(shortest, await leaseSeconds());
    return hasEnded || undefined;
  });
  const [{ totalMs }] = await Promise.all([migration, watch]);
  const what = `the shortest lease in ${Math.round(totalMs / 1000)} s of a full relayed link`;
  return [{ what, value: `${shortest.toFixed(1)} s`, limit: "above 0 s", holds: shortest > 0 }];
}
