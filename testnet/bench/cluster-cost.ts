/** Measures what some work costs a cluster's daemons, and the commands that this process runs. Guests do not count. */

import { readFileSync, writeFileSync } from "node:fs";
import type { Cluster } from "../harness/cluster.ts";
import { cpuAccountOf } from "../harness/processes.ts";

/**
 * `readBytes`: from files and local sockets, cached or not. `sentBytes`: between the hosts. `peakBytes`: the resident
 * memory of the daemons' largest process.
 */
export type Cost = { readBytes: number; sentBytes: number; cpuSeconds: number; peakBytes: number };

/** Written to `clear_refs`, this resets a process's peak memory. */
const RESET_PEAK = "5";

/** The cluster needs the option `links`. */
export async function costOf(cluster: Cluster, work: () => Promise<unknown>): Promise<Cost> {
  const pids = cluster.hosts.flatMap((host) => host.pids());
  for (const pid of pids) writeFileSync(`/proc/${pid}/clear_refs`, RESET_PEAK);
  const before = totalsOf(cluster, pids);
  await work();
  const after = totalsOf(cluster, pids);
  return {
    readBytes: after.readBytes - before.readBytes,
    sentBytes: after.sentBytes - before.sentBytes,
    cpuSeconds: after.cpuSeconds - before.cpuSeconds,
    peakBytes: 1024 * Math.max(...pids.map((pid) => fieldOf(`/proc/${pid}/status`, "VmHWM"))),
  };
}

function totalsOf({ links }: Cluster, pids: readonly number[]): Omit<Cost, "peakBytes"> {
  const sentBytes = sum(links.flatMap(({ data }) => Object.values(data.bytes())));
  // The kernel adds an ended command's reads to those of this process.
  const allReadBytes = sum([process.pid, ...pids].map((pid) => fieldOf(`/proc/${pid}/io`, "rchar")));
  const commandSeconds = cpuAccountOf(process.pid)!.endedChildrenSeconds;
  return {
    // The relay and the receiver both read each sent byte.
    readBytes: allReadBytes - 2 * sentBytes,
    sentBytes,
    cpuSeconds: commandSeconds + sum(pids.map((pid) => cpuAccountOf(pid)!.seconds)),
  };
}

function fieldOf(path: string, name: string): number {
  return Number(new RegExp(`^${name}:\\s*(\\d+)`, "m").exec(readFileSync(path, "latin1"))![1]);
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0);
}
