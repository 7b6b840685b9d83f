/** Tests that a replicated VM travels without a comparison of its disks, and comes home to the replication that it had. */

import { afterEach, expect, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";

let cluster: Cluster;
afterEach(() => cluster?.stop());

const domain = "web";
const BY_POINT = { rung: "bitmaps", reason: expect.stringContaining("replica of point"), comparedBytes: 0 };

function move(from: ClusterHost, to: ClusterHost): Promise<HopReport> {
  return sojournJson<HopReport>(from, "migrate", domain, to.name);
}

/** Waits until the VM's replica has a point of this generation, and returns the hosts with a schedule. */
function untilPoint(owner: ClusterHost, generation: number): Promise<string[]> {
  return until(`a point of generation ${generation}`, async () => {
    const { protection = [] } = await owner.call("show", { domain });
    return protection[0]?.point?.name.startsWith(`${generation}.`)
      ? protection.map(({ hostName }) => hostName)
      : undefined;
  });
}

test("a VM reaches its replica by bitmaps after a restart and a detour, and has that replica again at home", async () => {
  const config = { restart: { afterBootMs: 1e12 } };
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], config });
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  await createDomain(alpha, domain, { fillBytes: 2 ** 20, vbdBytes: 64 * 2 ** 20 });
  await alpha.call("protect", { domain, host: "beta", everyMs: 3_600_000 });
  await untilPoint(alpha, 1);
  await alpha.restart();
  await cluster.formed();
  expect(await move(alpha, gamma)).not.toHaveProperty("replicationChanges");
  expect((await sojourn(gamma, "plan", domain)).stdout).toContain(
    "beta: the VM would be replicated to gamma instead of beta",
  );
  expect(await move(gamma, beta)).toMatchObject({
    ...BY_POINT,
    replicationChanges: [{ from: "beta", to: "gamma" }],
  });
  await expectUnharmed(beta, domain);
  expect(await untilPoint(beta, 3)).toEqual(["gamma"]);

  const { stdout } = await sojourn(beta, "migrate", domain, "alpha");
  expect(stdout).toContain("the VM is now replicated to beta instead of gamma");
  expect(await untilPoint(alpha, 4)).toEqual(["beta"]);

  await sojournJson(alpha, "protect", domain, "--failover");
  for (const host of [alpha, beta])
    await expect
      .poll(async () => (await host.call("show", { domain })).restart?.says, { timeout: 30_000 })
      .toMatch(/^beta has just booted, and waits/);

  // Gamma's ended replica still has its point. While the VM is off, the disks can be compared byte by byte.
  await sojournJson(alpha, "stop", domain);
  const path = await vbdPath(alpha, domain);
  expect(await move(alpha, gamma)).toMatchObject(BY_POINT);
  expect(sha256(await vbdPath(gamma, domain))).toBe(sha256(path));
}, 600_000);
