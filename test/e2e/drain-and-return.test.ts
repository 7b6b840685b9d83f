/** Takes VMs through a drain and home again, on three hosts of which none allows another one anything. */

import { afterAll, beforeAll, expect, test } from "vitest";
import type { PlannedMoves } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed, sojourn, sojournJson } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"] });
  [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
  for (const name of ["ns1", "ns2"])
    await createDomain(alpha, name, { fillBytes: 2 ** 20, workload: "idle" });
});
afterAll(() => cluster?.stop());

async function notices(host: ClusterHost, wanted: string): Promise<string[]> {
  const { wants } = await host.call("status", {});
  return wants
    .filter(({ code }) => code === wanted)
    .map(({ says, remedy }) => `${says}; ${remedy}`)
    .sort();
}

async function places(host: ClusterHost): Promise<string[]> {
  return (await host.call("list", {}))
    .map(({ name, state, hostName }) => `${name} ${state} on ${hostName}`)
    .sort();
}

test("every host names broken rules, and `drain --all-or-none` changes nothing if a VM cannot move", async () => {
  expect(
    (await sojourn(alpha, "label", "ns1", "tier=dns", "--group", "dns", "--require", "site=berlin")).stdout,
  ).toBe("ns1\n  labels    tier=dns\n  requires  site=berlin\n  group     dns\n");
  await alpha.call("label", { domain: "ns2", group: "dns" });
  await expect
    .poll(() => notices(gamma, "RULE_BROKEN"))
    .toEqual([
      expect.stringContaining("alpha lacks the label site=berlin, required by ns1"),
      expect.stringContaining("ns1 and ns2 of the group dns run together on alpha"),
    ]);
  expect(await sojourn(alpha, "drain", "--nearest", "--all-or-none")).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("ns1 cannot move: beta and gamma: it lacks the label site=berlin"),
  });
  await expect(alpha.call("migrate", { domain: "ns1", to: "beta" })).rejects.toMatchObject({
    code: "HOST_UNFIT",
  });
  expect(await places(alpha)).toEqual(["ns1 running on alpha", "ns2 running on alpha"]);
  expect(await notices(alpha, "HOST_IN_MAINTENANCE")).toEqual([]);
});

test("a drain does what its plan says, and the maintenance outlasts the daemon", async () => {
  expect((await sojourn(gamma, "label", "--host", "site=berlin")).stdout).toBe("  gamma  site=berlin\n");
  await alpha.call("label-host", { labels: { site: "berlin" } });
  const { domains } = await sojournJson<PlannedMoves>(alpha, "drain", "--nearest", "--dry-run");
  expect(domains.map(({ to }) => to?.hostName)).toEqual(["gamma", "beta"]);
  expect(await notices(alpha, "HOST_IN_MAINTENANCE")).toEqual([]);
  expect(await sojourn(alpha, "drain", "--nearest")).toMatchObject({ code: 0, stderr: "" });
  await alpha.kill9();
  await alpha.start();
  await cluster.formed();
  for (const host of cluster.hosts)
    await expect
      .poll(() => places(host), { timeout: 45_000 })
      .toEqual(["ns1 running on gamma", "ns2 running on beta"]);
  for (const host of cluster.hosts)
    expect(await notices(host, "HOST_IN_MAINTENANCE")).toEqual([
      expect.stringMatching(/^alpha has been in maintenance .*undrain --back.* ns\d and ns\d$/),
    ]);
  expect(await gamma.call("show", { domain: "ns1" })).toMatchObject({
    labels: { tier: "dns" },
    home: { hostName: "alpha" },
  });
});

test("the right of return allows nothing else, and nothing to other hosts", async () => {
  const home = { domain: "ns2", to: "alpha", anywhere: true };
  for (const attempt of [
    () => gamma.call("migrate", home),
    () => gamma.call("migrate", { ...home, to: "gamma" }),
    () => alpha.call("migrate", { ...home, to: "gamma" }),
    () => alpha.call("migrate", { ...home, forceCpu: true }),
    () => alpha.call("migrate", { ...home, options: { ifBusy: ["restart"] } }),
    () => alpha.call("stop", { domain: "ns2", anywhere: true }),
    () => alpha.call("maintenance", { host: "beta", on: true }),
  ])
    await expect(attempt(), String(attempt)).rejects.toMatchObject({ code: "COMMANDS_NOT_TAKEN" });
});

test("no drain picks a host in maintenance, and no VM is shut down for that", async () => {
  expect(await sojourn(beta, "drain", "--nearest")).toMatchObject({ code: 0 });
  expect(await sojourn(gamma, "drain", "--nearest")).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("it is in maintenance"),
  });
  expect(await places(gamma)).toEqual(["ns1 running on gamma", "ns2 running on gamma"]);
  const named = await beta.call("drain-plan", { host: "gamma", to: "alpha" });
  expect(named.domains[0]).toMatchObject({
    readBytes: 0,
    seconds: expect.any(Number),
    notes: expect.arrayContaining(["alpha: it is in maintenance"]),
  });
});

test("`undrain --back` fetches the VMs from where they are by now, but not during a rolling maintenance", async () => {
  await alpha.call("maintenance", { on: true, run: "night" });
  expect(await sojourn(alpha, "undrain", "--back")).toMatchObject({
    code: 1,
    stdout: "no VM is to be started\n",
    stderr: expect.stringContaining("alpha stays in maintenance"),
  });
  expect(await alpha.call("maintenance", { on: false, run: "night" })).not.toHaveProperty("maintenance");
  await alpha.call("maintenance", { on: true });
  expect(await sojourn(alpha, "undrain", "--back")).toMatchObject({
    code: 0,
    stdout: "returned ns1\nreturned ns2\n",
  });
  for (const name of ["ns1", "ns2"]) await expectUnharmed(alpha, name);
  await expect
    .poll(async () => (await notices(beta, "HOST_IN_MAINTENANCE")).map((text) => text.split(" ")[0]))
    .toEqual(["beta", "gamma"]);
});

test("`migrate` to a host in maintenance works with a note, and the right of return is used up", async () => {
  expect(await sojourn(alpha, "migrate", "ns2", "beta")).toMatchObject({
    code: 0,
    stderr: expect.stringContaining("beta: it is in maintenance"),
  });
  await expect(alpha.call("migrate", { domain: "ns2", to: "alpha", anywhere: true })).rejects.toMatchObject({
    code: "COMMANDS_NOT_TAKEN",
  });
});
