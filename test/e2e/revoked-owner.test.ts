/** A host that was given up comes back, after another has adopted its replicated VM. */

import { rmSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, refusal, sojourn } from "./hosts.ts";

const MIB = 1 << 20;
const WEB = { domain: "web" };
const ADOPTION = { ...WEB, adopt: { reason: "checked", user: "test" } };

async function exclusionOf(host: ClusterHost) {
  return (await host.call("status", {})).wants.find(({ code }) => code === "HOST_EXCLUDED");
}

/** Gives the host a VM with a replica on beta, and cuts the host's power. */
async function loseWithVm(host: ClusterHost) {
  await createDomain(host, "web", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  await host.call("protect", { ...WEB, host: "beta", everyMs: 3_600_000 });
  await until("a point on beta", async () => (await host.call("points", WEB))[0]?.point);
  const guest = (await host.call("show", WEB)).guest!.pid as number;
  await host.kill9();
  process.kill(guest, "SIGKILL");
}

test("a revoked host boots no VM that has a replica, says why, and its remedy leads out", async () => {
  const cluster = await Cluster.start({ names: ["beta", "alpha"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await loseWithVm(alpha);
  await until("beta misses alpha", async () =>
    (await beta.call("members", {})).find(({ state }) => state === "dead"),
  );
  expect(await exclusionOf(beta)).toBeUndefined();
  await beta.call("recover", ADOPTION);
  expect(await sojourn(beta, "revoke", "alpha")).toMatchObject({ code: 0 });
  // `revoke` suggests a new secret.
  await beta.call("rotate-secret", { overlapMs: 0 });

  await alpha.start();
  // The unit sojourn-domains runs this command at each boot.
  const { code, stdout, stderr } = await sojourn(alpha, "undrain", "--crashed");
  expect([code, stdout + stderr]).toEqual([1, expect.stringContaining("may run web from its replica")]);
  for (const params of [WEB, ADOPTION])
    await expect(alpha.call("recover", params)).rejects.toMatchObject({ code: "HOST_EXCLUDED" });
  expect((await refusal(alpha, ["start", "web"], "HOST_EXCLUDED")).remedy).toMatch(
    /host.key.*cluster.json.*`sojourn init`/,
  );
  expect(await alpha.call("show", WEB)).toMatchObject({ state: "crashed" });
  expect(await until("status names it", () => exclusionOf(alpha))).toMatchObject({ isUrgent: true });

  await beta.call("destroy", WEB);
  await alpha.stop();
  const { name, dataDir, ports } = alpha;
  for (const file of ["host.key", "cluster.json"]) rmSync(join(dataDir, file));
  const init = await runSojourn(["init", "--data-dir", dataDir, "--json"]);
  expect(init.code, init.stderr).toBe(0);
  const alone = new ClusterHost({ name, dataDir, ports, hostId: JSON.parse(init.stdout).host, env: {} });
  onTestFinished(() => alone.kill9());
  await alone.start();
  await alone.call("recover", ADOPTION);
  expect(await alone.call("show", WEB)).toMatchObject({ state: "running" });
  expect(await exclusionOf(alone)).toBeUndefined();
  await alone.call("destroy", WEB);
});

test("a lost site's revoked hosts boot no such VM, although they find each other", async () => {
  const cluster = await Cluster.start({ names: ["beta", "alpha", "gamma"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  await loseWithVm(alpha);
  await gamma.kill9();
  for (const host of ["alpha", "gamma"]) await beta.call("revoke", { host, force: true });
  await beta.call("recover", ADOPTION);

  await Promise.all([alpha.start(), gamma.start()]);
  await until("alpha finds gamma", async () =>
    (await alpha.call("members", {})).find(
      ({ hostName, state }) => hostName === "gamma" && state === "alive",
    ),
  );
  await expect(alpha.call("start", WEB)).rejects.toMatchObject({ code: "HOST_EXCLUDED" });
  await until("a host without VMs says so too", () => exclusionOf(gamma));
  await beta.call("destroy", WEB);
});
