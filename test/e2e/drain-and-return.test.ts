/** Takes VMs through a drain and home again, on three hosts that need to allow nothing for that. Then one is lost. */

import { afterAll, beforeAll, expect, test } from "vitest";
import type { PlannedMoves } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed, losePower, sendPoints, sojourn, sojournJson } from "./hosts.ts";

const PATIENT = { timeout: 90_000, interval: 250 };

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

async function replicasOf(host: ClusterHost, name: string): Promise<string[]> {
  const rows = await host.call("replicas", { domain: name });
  return rows.map(({ hostName }) => hostName).sort();
}

async function schedulesOf(host: ClusterHost, domain: string): Promise<string[]> {
  const { protection = [] } = await host.call("show", { domain });
  return protection.map(({ hostName, everySeconds, keep }) => `${hostName} ${everySeconds} ${keep}`);
}

test("no host lists a copy that was purged, also if the VM's host has missed that", async () => {
  for (const host of cluster.hosts) await host.call("maintenance", { on: false });
  await createDomain(alpha, "mail", { fillBytes: 2 ** 20, workload: "idle" });
  await alpha.call("migrate", { domain: "mail", to: "beta" });
  await beta.call("migrate", { domain: "mail", to: "gamma" });
  await expect.poll(() => replicasOf(alpha, "mail"), PATIENT).toEqual(["alpha", "beta"]);
  expect((await sojourn(alpha, "destroy", "mail", "--purge")).stdout).toBe(
    "removed this host's copy of mail; the VM is on gamma\n  beta keeps its replica\n",
  );
  expect(await replicasOf(gamma, "mail")).toEqual(["beta"]);
  for (const host of [alpha, beta])
    await expect.poll(() => replicasOf(host, "mail"), PATIENT).toEqual(["beta"]);
  // beta's records are from before the purge.
  await gamma.call("migrate", { domain: "mail", to: "beta" });
  await expect.poll(() => replicasOf(beta, "mail"), PATIENT).toEqual(["gamma"]);
});

test("`drain --all` puts no replica onto the host that it empties, also if another host types it", async () => {
  await beta.call("protect", { domain: "mail", host: "gamma", everyMs: 3_600_000, keep: 2 });
  await beta.call("allow", { host: "alpha", admin: true });
  const { code, stdout } = await sojourn(alpha, "drain", "beta", "--all", "--to", "gamma");
  expect({ code, stdout }).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("replicated to alpha instead of gamma"),
  });
  await expect.poll(() => schedulesOf(gamma, "mail"), PATIENT).toEqual(["alpha 3600 2"]);
  await beta.call("maintenance", { on: false });
  await beta.call("disallow", { host: "alpha" });
  expect((await sojourn(gamma, "end", "replication", "mail", "beta")).code).toBe(0);
});

// This test is the last one, because it loses gamma.
test("two commands on one host bring back the VMs of a dead one, and give the replicas new places", async () => {
  await createDomain(gamma, "git", { fillBytes: 2 ** 20, workload: "idle" });
  await createDomain(alpha, "web", { fillBytes: 2 ** 20, workload: "idle" });
  await gamma.call("protect", { domain: "git", host: "beta", everyMs: 3_600_000 });
  await alpha.call("protect", { domain: "web", host: "gamma", everyMs: 20_000, keep: 3 });
  const sentAtMs = Date.now();
  for (const name of ["git", "mail"]) await sendPoints(gamma, name);
  await expect.poll(() => replicasOf(alpha, "git"), PATIENT).toEqual(["beta"]);
  const recover = (...more: string[]) => sojourn(alpha, "recover", "--host", "gamma", ...more);
  expect(await recover("--adopt", "--yes")).toMatchObject({
    code: 2,
    stderr: expect.stringContaining("gamma is alive"),
  });
  await losePower(gamma);
  await expect.poll(() => places(alpha), PATIENT).toContain("git unknown on gamma");
  const [{ ageSeconds } = {}] = await alpha.call("replicas", { domain: "git" });
  expect(ageSeconds).toBeLessThanOrEqual((Date.now() - sentAtMs) / 1000);

  expect(await recover()).toMatchObject({
    code: 4,
    stdout: expect.stringMatching(/^git +beta +1\.\d+ +its writes since/m),
  });
  expect(await recover("--adopt")).toMatchObject({ code: 2, stderr: expect.stringContaining("--yes") });
  expect(await recover("--adopt", "--yes")).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("adopted mail on alpha"),
  });
  await beta.call("allow", { host: "alpha", admin: true });
  expect(await recover("--adopt", "--yes")).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("adopted git on beta"),
  });
  await expectUnharmed(beta, "git");
  await expect.poll(async () => (await recover("--adopt")).stdout, PATIENT).toBe("gamma has no VM\n");

  expect((await sojourn(alpha, "revoke", "gamma")).stdout).toMatch(
    /^gamma keeps the replicas of git, mail, web\./,
  );
  expect(await schedulesOf(alpha, "web")).toEqual(["beta 20 3"]);
  expect(await schedulesOf(beta, "git")).toEqual(["alpha 3600 undefined"]);
});
