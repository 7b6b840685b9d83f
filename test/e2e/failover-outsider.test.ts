/** Tests that a member without a part in a VM's failover cannot put that VM under a lease, or replace its voters. */

import { afterAll, beforeAll, expect, test } from "vitest";
import { askHost } from "../../node/control/peers/request.ts";
import { NO_LOG } from "../../node/system/log.ts";
import { Libp2pNetwork } from "../../node/transport/libp2p-network.ts";
import type { Claim } from "../../protocol/failover/claim.ts";
import { FAILOVER_PROTOCOL } from "../../protocol/limits.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { ClusterNode } from "../node/control/cluster/hosts.ts";
import { createDomain, expectUnharmed, sojourn } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let outsider: ClusterNode;
let network: Libp2pNetwork;
let domain: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"] });
  alpha = cluster.host("alpha");
  ({ id: domain } = await createDomain(alpha, "web", { fillBytes: 2 ** 20 }));
  outsider = await ClusterNode.start("delta");
  await outsider.join((await alpha.call("invite", {})).token);
  await outsider.stop();
  network = new Libp2pNetwork(
    { privateKey: outsider.identity.privateKey, log: NO_LOG },
    { role: "control", listen: [], keys: outsider.keys, gossip: { onOffence: () => undefined } },
  );
  await network.start();
  for (const host of cluster.hosts) {
    await until(`${host.name} knows web, and answers delta`, async () => {
      const isListed = (await host.call("list", {})).length > 0;
      return isListed ? ask(host, { ask: "outlook", domain }).catch(() => undefined) : undefined;
    });
  }
});
afterAll(async () => {
  await network?.stop();
  await outsider?.remove();
  await cluster?.stop();
});

function ask({ ports, hostId }: ClusterHost, question: object): Promise<unknown> {
  const links = { connect: () => network.dial(`/ip4/127.0.0.1/tcp/${ports.control}/p2p/${hostId}`) };
  return askHost(links, { host: hostId, protocol: FAILOVER_PROTOCOL }, question, AbortSignal.timeout(30_000));
}

/** Sends each host an invitation and a poll for a guard with invented voters. All of them have to be refused. */
async function expectRefusals(): Promise<void> {
  const name = { born: 99, number: 1 };
  const claim: Claim = {
    guard: { ...name, voters: ["x", "y", "z"], patience: 1 },
    term: 1,
    generation: 1,
    serial: 1,
    owner: alpha.hostId,
    copies: [],
    since: 1,
    wish: "on",
  };
  const refused = cluster.hosts.map(async (host) => {
    await expect(ask(host, { ask: "invite", domain, guard: name })).rejects.toThrow("has the VM");
    expect(await ask(host, { ask: "requests", requests: [{ type: "poll", domain, claim }] })).toEqual([null]);
  });
  await Promise.all(refused);
  await expectUnharmed(alpha, "web");
}

test("a VM without failover stays without a lease", async () => {
  await expectRefusals();
  for (const host of cluster.hosts) expect((await host.call("show", { domain })).restart).toBeUndefined();
});

test("a VM with failover keeps its voters", async () => {
  await alpha.call("protect", { domain, host: "beta", everyMs: 60_000 });
  await alpha.call("guard", { domain, witnesses: ["gamma"] });
  await expectRefusals();
  for (const host of cluster.hosts) {
    const { restart } = await host.call("show", { domain });
    expect(restart?.voters.map(({ hostName }) => hostName)).toEqual(["alpha", "beta", "gamma"]);
  }
  expect((await alpha.call("show", { domain })).restart?.leaseSeconds).toBeGreaterThan(0);
});

test("the end of a VM's last replication says what becomes of its failover", async () => {
  const off = async (host: string) => (await sojourn(alpha, "protect", "web", "--off", host)).stdout;
  expect(await off("beta")).toMatch(/still has automatic failover.*`sojourn end failover web`/);
  expect(await off("all")).toContain("automatic failover of web has ended");
  expect(await off("all")).not.toContain("failover");
});
