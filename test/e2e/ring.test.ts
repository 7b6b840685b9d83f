/**
 * OWNERSHIP.md §15.8: tests domains that come back to a host by way of other hosts. The chain of custody (the signed
 * record of a domain's moves) must prove that it is the same domain, so that only what changed is sent. This must
 * also work while a host in the chain is away or revoked.
 */

import { afterEach, describe, expect, test } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";

let cluster: Cluster;
afterEach(() => cluster?.stop());

async function threeHosts(): Promise<[ClusterHost, ClusterHost, ClusterHost]> {
  cluster = await Cluster.start({
    names: ["alpha", "beta", "gamma"],
    // Use patient timings, so that no test fails only because a busy machine makes a host look dead.
    config: { membership: { timings: "wan" } },
  });
  return ["alpha", "beta", "gamma"].map((name) => cluster.host(name)) as [
    ClusterHost,
    ClusterHost,
    ClusterHost,
  ];
}

describe("when a domain returns to alpha by way of beta and gamma", () => {
  test("a domain returns by its changes alone, even if its host was away or another one was revoked meanwhile", async () => {
    const [alpha, beta, gamma] = await threeHosts();
    await createDomain(alpha, "web");
    await alpha.call("migrate", { domain: "web", to: "beta" });
    await alpha.stop();
    await beta.call("migrate", { domain: "web", to: "gamma" });
    await alpha.start();
    await cluster.formed();
    expect(await gamma.call("migrate", { domain: "web", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(alpha, "web");

    await alpha.call("migrate", { domain: "web", to: "beta" });
    await beta.call("migrate", { domain: "web", to: "gamma" });
    await gamma.call("revoke", { host: "beta", force: true });
    await beta.kill9();
    expect(await gamma.call("migrate", { domain: "web", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(alpha, "web");
  });
});
