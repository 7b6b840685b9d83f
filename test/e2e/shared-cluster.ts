/** One cluster for several tests that kill or lose hosts. Each test has a VM of its own. */

import { join } from "node:path";
import { afterAll, beforeAll, beforeEach, onTestFinished } from "vitest";
import { Cluster, ClusterHost, type ClusterOptions } from "../../testnet/harness/cluster.ts";
import { editConfig, type HostPlan, joinHost } from "../../testnet/harness/forming.ts";
import { freePorts } from "../../testnet/harness/free-ports.ts";

/**
 * Starts a cluster for the tests of a file or a `describe`. Before each test, all its hosts are up again, and the VMs of
 * earlier tests are purged. Other hosts may still have copies of them. `prepare` then gets a new name for a VM.
 */
export function shareCluster(
  options: ClusterOptions,
  prepare: (cluster: Cluster, name: string) => unknown,
): void {
  let cluster: Cluster;
  let count = 0;
  beforeAll(async () => {
    cluster = await Cluster.start(options);
  });
  beforeEach(async () => {
    await Promise.all(cluster.hosts.map((host) => host.start()));
    await cluster.formed();
    await Promise.all(cluster.hosts.map(purgeDomains));
    await prepare(cluster, `web${++count}`);
  });
  afterAll(() => cluster?.stop());
}

async function purgeDomains(host: ClusterHost): Promise<void> {
  for (const { id: domain, host: owner, state } of await host.call("list", {})) {
    if (owner !== host.hostId || state === "gone") continue;
    // A step fails if it has nothing to do, or if the host has just returned and another one has taken the VM over.
    for (const method of ["unguard", "unprotect", "destroy"] as const)
      await host.call(method, { domain }).catch(() => undefined);
    await host.call("purge", { domain, onlyCopy: true }).catch(() => undefined);
  }
}

/** Starts a new host, which `inviter` admits. Its daemon ends with the test. */
export async function joinedHost(
  inviter: ClusterHost,
  name: string,
  config: Record<string, unknown> = {},
): Promise<ClusterHost> {
  const [control, data] = (await freePorts(2)) as [number, number];
  const plan: HostPlan = {
    name,
    dataDir: join(inviter.dataDir, "..", name),
    ip: "127.0.0.1",
    ports: { control, data },
    announced: {},
    within: [],
    build: "sources",
  };
  const hostId = await joinHost(plan, (await inviter.call("invite", {})).token);
  await editConfig(plan, { http: { listen: "none" }, ...config, faults: true });
  const host = new ClusterHost({ ...plan, hostId, env: {} });
  onTestFinished(() => host.kill9());
  await host.start();
  return host;
}
