/** Three hosts for the tests of failover in one file. The variables below are set before each test. */

import type { DomainDetail } from "../../node/contract/api.ts";
import type { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { shareCluster } from "./shared-cluster.ts";

export let cluster: Cluster;
export let alpha: ClusterHost;
export let beta: ClusterHost;
export let gamma: ClusterHost;
/** The name for the present test's VM. */
export let web: string;

export function startThreeHosts(config: Record<string, unknown> = {}): void {
  const options = { names: ["alpha", "beta", "gamma"], config: { restart: { afterBootMs: 0 }, ...config } };
  shareCluster(options, (started, name) => {
    [cluster, web] = [started, name];
    [alpha, beta, gamma] = started.hosts as [ClusterHost, ClusterHost, ClusterHost];
  });
}

export function untilShown(host: ClusterHost, holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  const look = async (): Promise<DomainDetail | undefined> => {
    const seen = await host.call("show", { domain: web }).catch(() => undefined);
    return seen !== undefined && holds(seen) ? seen : undefined;
  };
  return until(`${web} on ${host.name} as ${holds}`, look, { timeoutMs: 90_000 });
}

export const runsOn = (host: ClusterHost) => (seen: DomainDetail) =>
  seen.hostName === host.name && seen.state === "running";
export const isReady = ({ restart }: DomainDetail): boolean =>
  restart?.state === "ready" && restart.voters.every(({ answers }) => answers);
