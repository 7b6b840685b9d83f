/**
 * OWNERSHIP.md §15.8: tests domains that come back to a host by way of other hosts. The chain of custody (the signed
 * record of a domain's moves) must prove that it is the same domain, so that only what changed is sent. This must
 * also work while a host in the chain is away or revoked, and with hosts of the released version.
 */

import { readFile, writeFile } from "node:fs/promises";
import { afterEach, describe, expect, test } from "vitest";
import { configFile } from "../../node/config/data-folder.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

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

/**
 * Removes the setting `http` from a host's configuration. Test clusters have it, but the released version does not
 * know it.
 */
async function forgetHttp({ dataDir }: ClusterHost): Promise<void> {
  const file = configFile(dataDir);
  const { http: _, ...known } = JSON.parse(await readFile(file, "utf8")) as Record<string, unknown>;
  await writeFile(file, JSON.stringify(known));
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

  test.skipIf(whyMissing("e57dcd9") !== undefined)("released versions return only changes, too", async () => {
    const released = await releasedProgram("e57dcd9");
    const [alpha, beta, gamma] = await threeHosts();
    for (const host of [beta, gamma]) {
      await host.stop();
      host.install(released);
      await forgetHttp(host);
      await host.start();
    }
    await cluster.formed();
    await createDomain(alpha, "web");
    await alpha.call("migrate", { domain: "web", to: "beta" });
    await beta.call("migrate", { domain: "web", to: "gamma" });
    expect(await gamma.call("migrate", { domain: "web", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(alpha, "web");
    expect(await alpha.call("migrate", { domain: "web", to: "beta" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(beta, "web");
  });
});
