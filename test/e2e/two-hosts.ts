/**
 * Starts two hosts, alpha and beta, for all tests in a file. The file calls `startTwoHosts` once, at its top. The
 * variables below are set before its tests and hooks run.
 */

import { afterAll, beforeAll } from "vitest";
import { Cluster, type ClusterHost, type ClusterOptions } from "../../testnet/harness/cluster.ts";

export let cluster: Cluster;
export let alpha: ClusterHost;
export let beta: ClusterHost;

export function startTwoHosts(options: Omit<ClusterOptions, "names"> = {}): void {
  beforeAll(async () => {
    cluster = await Cluster.start({ names: ["alpha", "beta"], ...options });
    alpha = cluster.host("alpha");
    beta = cluster.host("beta");
  });
  afterAll(() => cluster?.stop());
}
