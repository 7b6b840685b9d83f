/** Tests with real daemons that a host reports the problems of another host's VM, and tells of them. */

import { mkdir, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import type { StatusProblem } from "../../node/contract/api.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { createDomain, installNotify, refusal, sendPoints, sojourn, sojournJson } from "./hosts.ts";

let cluster: Cluster;
beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma", "delta", "epsilon"] });
});
afterAll(() => cluster?.stop());

test("of five hosts, a killed one gives one message within 30 s, and its return one more", async () => {
  const [delta, epsilon] = [cluster.host("delta"), cluster.host("epsilon")];
  await createDomain(epsilon, "db", { workload: "idle", fillBytes: 2 ** 20 });
  await epsilon.call("protect", { domain: "db", host: "delta", everyMs: 3_600_000 });
  await sendPoints(epsilon, "db");
  expect(await sojourn(delta, "doctor", "--notify")).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("does not exist"),
  });
  const told = await installNotify(cluster.hosts);
  expect(await sojourn(delta, "doctor", "--notify")).toMatchObject({ code: 0 });
  const [tested, silent, back] = [
    "delta test",
    expect.stringMatching(/ appeared HOST_SILENT epsilon$/),
    expect.stringMatching(/ ended HOST_SILENT epsilon$/),
  ];

  await epsilon.kill9();
  await expect.poll(told, { timeout: 30_000 }).toEqual([tested, silent]);
  await epsilon.start();
  await expect.poll(told, { timeout: 90_000 }).toEqual([tested, silent, back]);
  // No host still wants to send a message of its own.
  for (const host of cluster.hosts) {
    const pending = async () =>
      (await host.call("notices", {})).filter(
        ({ key, isOpen, isClaimed }) => isClaimed || (isOpen && key.startsWith("HOST_SILENT")),
      );
    await expect.poll(pending).toEqual([]);
  }
  expect(await told()).toEqual([tested, silent, back]);
  for (const { dataDir } of cluster.hosts) await rm(join(dataDir, "hooks", "notify"));
});

test("a host without the VM or its replica reports a failed migration, and a replica whose points fail", async () => {
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  const problems = async (wanted: string): Promise<StatusProblem[]> =>
    (await gamma.call("status", {})).wants.filter(({ code }) => code === wanted);
  await createDomain(alpha, "web");
  await sojournJson(alpha, "protect", "web", "--on", "beta", "--every", "10s", "--failover");
  await expect
    .poll(() => gamma.call("show", { domain: "web" }))
    .toMatchObject({ protection: [{ hostName: "beta", everySeconds: 10, point: expect.anything() }] });
  await beta.kill9();

  const hooks = join(alpha.dataDir, "hooks");
  await mkdir(hooks, { recursive: true, mode: 0o700 });
  await writeFile(join(hooks, "pre-migrate"), "#!/bin/sh\nexit 1\n", { mode: 0o755 });
  await refusal(alpha, ["migrate", "web", "gamma"], "MIGRATION_FAILED");
  await expect
    .poll(() => problems("MIGRATION_FAILED"))
    .toMatchObject([{ isUrgent: true, remedy: expect.stringMatching(/--acknowledge web`.* on alpha$/) }]);
  await refusal(gamma, ["status", "--acknowledge", "web"], "COMMANDS_NOT_TAKEN");
  await alpha.call("acknowledge", { domain: "web" });
  await expect.poll(() => problems("MIGRATION_FAILED")).toEqual([]);

  await expect.poll(() => problems("COPY_LATE")).toMatchObject([{ isUrgent: true, domain: "web" }]);
  expect(await sojourn(gamma, "status", "web")).toMatchObject({
    code: 1,
    stdout: expect.stringMatching(/! The replica of web on beta is .* old, and a failover [^{]*$/),
  });
  expect((await sojourn(gamma, "list")).stdout).toMatch(/beta [\d mins]+ behind/);
  expect((await sojourn(gamma, "show", "web")).stdout).toMatch(/replicated to +beta .* ago; late, because/);
  const late = (await gamma.call("metrics", {})).find(({ name }) => name.endsWith("replicas_late"));
  expect(late?.samples).toContainEqual(expect.objectContaining({ labels: { urgent: "true" }, value: 1 }));

  await alpha.call("unguard", { domain: "web" });
  await expect.poll(() => problems("COPY_LATE")).toMatchObject([{ isUrgent: false }]);
});
