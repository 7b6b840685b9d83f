/** Tests the choice of hosts on real daemons: after a failure, and in a failover. */

import { expect, onTestFinished, test } from "vitest";
import type { Protected } from "../../node/contract/api.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { Cluster, type ClusterHost, type ClusterOptions } from "../../testnet/harness/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";

const PATIENT = { timeout: 90_000, interval: 250 };

async function threeHosts(options: Partial<ClusterOptions>) {
  const cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], ...options });
  onTestFinished(() => cluster.stop());
  const [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
  await createDomain(alpha, "web", { fillBytes: 2 ** 20, workload: "idle" });
  return { cluster, alpha, beta, gamma };
}

test("a drain tries the next host, `--auto` says why, and a failover avoids a host in maintenance", async () => {
  const { alpha, beta, gamma } = await threeHosts({ config: { restart: { afterBootMs: 0 } } });
  await alpha.call("label", { domain: "web", requires: { rack: "1" } });
  await refusal(alpha, ["migrate", "web", "--auto"], "NO_HOST_FITS");
  await beta.call("label-host", { labels: { rack: "1", site: "berlin" } });
  expect((await sojourn(alpha, "migrate", "web", "--auto")).stderr).toContain(
    "chose beta for web: no other host can take the VM",
  );
  await alpha.call("label-host", { labels: { rack: "1", site: "rome" } });
  await gamma.call("label-host", { labels: { rack: "1", site: "berlin" } });

  expect((await sojourn(beta, "drain", "--nearest", "--dry-run")).stdout).toMatch(/^web +alpha /m);
  await beta.call("arm-fault", { point: "source-memory-copy", action: "throw" });
  expect(await sojourn(beta, "drain", "--nearest")).toMatchObject({ code: 0, stdout: "moved   web\n" });
  await expectUnharmed(gamma, "web");
  expect((await sojourn(beta, "undrain")).stderr).toContain("undrain --back");

  for (const why of ["it is at another site", "it has the replica already"])
    expect(await sojourn(gamma, "protect", "web", "--auto", "--every", "10s")).toMatchObject({
      code: 0,
      stderr: `chose alpha for web: ${why}\n`,
    });
  await sojourn(gamma, "protect", "web", "--auto", "--keep", "3");
  const amended = await sojournJson<Protected>(gamma, "protect", "web", "--auto");
  expect(amended.protection).toMatchObject([{ hostName: "alpha", everySeconds: 10, keep: 3 }]);
  const kept = async () => (await gamma.call("points", { domain: "web" }))[0]?.kept?.length;
  await expect.poll(kept, PATIENT).toBeGreaterThan(1);
  expect((await sojourn(gamma, "protect", "web", "--on", "alpha", "--keep", "1")).stdout).toMatch(
    /alpha deletes the recovery points? \d+\.\d+.*: --keep is 1 now, and was 3/,
  );
  await gamma.call("protect", { domain: "web", host: "beta", everyMs: 20_000 });
  await gamma.call("guard", { domain: "web" });
  const takesOver = async (host: ClusterHost) =>
    (await host.call("show", { domain: "web" })).restart?.takesOver;
  await expect.poll(() => takesOver(gamma), PATIENT).toBe("alpha");
  await sojourn(alpha, "drain");
  for (const host of [gamma, alpha, beta]) await expect.poll(() => takesOver(host), PATIENT).toBe("beta");
  await gamma.call("label", { domain: "web", group: "late" });
  await gamma.kill9();
  for (const pid of processesOf(gamma.dataDir)) killQuietly(pid);
  await removeFuse(fencingFolder(gamma.dataDir));
  await expect
    .poll(() => beta.call("show", { domain: "web" }), PATIENT)
    .toMatchObject({ hostName: "beta", state: "running", group: "late", requires: { rack: "1" } });
});
