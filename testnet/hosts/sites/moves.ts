/** Creates and migrates the test guests of the sites' runs, and finds out which ways they took. */

import { readFileSync } from "node:fs";
import type { HopReport } from "../../../node/contract/api.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { guestIsFilled } from "../../harness/guest.ts";
import { pause, until } from "../../harness/waiting.ts";
import type { SiteCluster } from "./site-cluster.ts";

/** A measured value with its limit, in words, and whether it keeps the limit. */
export type Figure = { what: string; value: string; limit: string; holds: boolean };

export const MIB = 1 << 20;
const CALM = { opsPerSecond: 1, memoryPagesPerSecond: 1, touchedMemoryBytes: 1 << 18 };
/** More than control messages and packets in flight bring within seconds. */
const FLOW_BYTES = 256 << 10;
/** Packets that were on their way at a fault have arrived after this time. */
const IN_FLIGHT_MS = 300;

export async function createGuest(host: ClusterHost, name: string, fillBytes: number): Promise<void> {
  const vbds = [{ name: "root", sizeBytes: 2 * fillBytes }];
  const config = JSON.stringify({ ...CALM, fillBytes });
  await host.call("create", { name, hypervisor: "wasm", memoryBytes: 8 * MIB, vbds, config });
  await guestIsFilled(host, { domain: name, onFigures: () => undefined });
}

/** Whether the guest runs on this host, and reads back all that it wrote. */
export async function verifies(host: ClusterHost, domain: string): Promise<boolean> {
  const { state, hostName } = await host.call("show", { domain });
  const { ok, blocksChecked = 0 } = await host.call("verify", { domain });
  return state === "running" && hostName === host.name && ok && blocksChecked > 0;
}

export type Meeting = { way: "punched" | "relayed"; relay: string };

/** Returns the data connections that `host` has got to `peer` by a meeting, from its log. */
export function dataMeetings(host: ClusterHost, peer: ClusterHost): Meeting[] {
  return readFileSync(host.logPath, "utf8")
    .split("\n")
    .slice(0, -1)
    .filter((line) => line.includes('"met a host"'))
    .map((line) => JSON.parse(line) as Meeting & { role: string; peer: string })
    .filter((meeting) => meeting.role === "data" && meeting.peer === peer.hostId);
}

/** Returns the bytes that the host's card has received. The kernel counts them, not Sojourn. */
export function receivedBytes({ sites }: SiteCluster, host: string): number {
  return Number(sites.run(host, ["cat", "/sys/class/net/eth0/statistics/rx_bytes"]));
}

/** Resolves when disk data arrives at the host, and returns the seconds from the call until then. */
export async function secondsUntilDataArrives(cluster: SiteCluster, host: string): Promise<number> {
  const beganMs = performance.now();
  await pause(IN_FLIGHT_MS);
  const before = receivedBytes(cluster, host);
  await until(
    `data arrives at ${host}`,
    () => receivedBytes(cluster, host) > before + FLOW_BYTES || undefined,
  );
  return (performance.now() - beganMs) / 1000;
}

/** Begins a migration at 1 MiB/s, and resolves when its data flows. `finish` lifts the limit, and waits for the end. */
export async function beginSlowly(
  cluster: SiteCluster,
  { domain, from, to }: { domain: string; from: string; to: string },
): Promise<{ finish(): Promise<HopReport> }> {
  const source = cluster.host(from);
  const migration = source.call("migrate", { domain, to, options: { bandwidthMaxBytesPerSecond: MIB } });
  await Promise.race([secondsUntilDataArrives(cluster, to), migration]);
  return {
    finish: async () => {
      const lifting = cluster.sojourn(from, ["bandwidth", domain, "unlimited"]);
      return (await Promise.all([migration, lifting]))[0];
    },
  };
}

/** Cuts the power of the relay that carries the data from one host to another. Returns the relay's name. */
export async function cutRelay(cluster: SiteCluster, from: string, to: string): Promise<string> {
  const { relay } = dataMeetings(cluster.host(from), cluster.host(to)).at(-1)!;
  const { name } = cluster.hosts.find(({ hostId }) => hostId === relay)!;
  await cluster.cutPower(name);
  return name;
}
