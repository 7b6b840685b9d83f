/** A host that was given up comes back, after another has adopted its replicated VM. */

import { randomUUID } from "node:crypto";
import { rmSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { openFolder } from "../../node/archive/backup/folder-source.ts";
import type { RestoreNews } from "../../node/contract/api.ts";
import { offerFile } from "../../node/formats/export/file-link.ts";
import { closingWith } from "../../node/system/closing.ts";
import { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, refusal, sojourn, sojournJson } from "./hosts.ts";
import { joinedHost } from "./shared-cluster.ts";

const MIB = 1 << 20;
const WEB = { domain: "web" };
const ADOPTION = { ...WEB, adopt: { reason: "checked", user: "test" } };

async function exclusionOf(host: ClusterHost) {
  return (await host.call("status", {})).wants.find(({ code }) => code === "HOST_EXCLUDED");
}

/** Gives the host a VM with a replica on beta. */
async function replicate(host: ClusterHost) {
  await createDomain(host, "web", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  await host.call("protect", { ...WEB, host: "beta", everyMs: 3_600_000 });
  await until("a point on beta", async () => (await host.call("points", WEB))[0]?.point);
}

async function cutPower(host: ClusterHost) {
  const guest = (await host.call("show", WEB)).guest!.pid as number;
  await host.kill9();
  process.kill(guest, "SIGKILL");
}

async function tokenOf(host: ClusterHost) {
  return JSON.parse((await sojourn(host, "invite", "--json")).stdout).token;
}

/** Starts the host with a new key, after the `command` that makes one: `init` or `join`. */
async function withNewKey(host: ClusterHost, ...command: string[]) {
  await host.stop();
  const { name, dataDir, ports } = host;
  for (const file of ["host.key", "cluster.json"]) rmSync(join(dataDir, file));
  const made = await runSojourn([...command, "--data-dir", dataDir, "--json"]);
  expect(made.code, made.stderr).toBe(0);
  const renewed = new ClusterHost({ name, dataDir, ports, hostId: JSON.parse(made.stdout).host, env: {} });
  onTestFinished(() => renewed.kill9());
  await renewed.start();
  return renewed;
}

/** Gives the host a VM without a replica, and backs it up. Returns the command that restores it. */
async function backUpDb(host: ClusterHost, other: ClusterHost) {
  await createDomain(host, "db", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  const folder = `${host.dataDir}-backups`;
  expect((await sojourn(host, "backup", "db", "--to", folder)).code).toBe(0);
  await until("the VM is known", async () =>
    (await other.call("list", {})).some(({ name }) => name === "db"),
  );
  return ["restore", "db", "--from", folder, "--yes"];
}

async function expectNoRestore(host: ClusterHost, restoring: string[]) {
  await until("the host knows that it is out", () => exclusionOf(host));
  const { message, remedy } = await refusal(host, restoring, "RESTORE_REFUSED");
  expect(message).toContain("no longer admits this host");
  expect(remedy).toMatch(/on a member.*`sojourn init`/);
  expect(remedy).not.toContain("sojourn revoke");
}

test("a revoked host boots no VM that has a replica, says why, and its remedy leads out", async () => {
  const cluster = await Cluster.start({ names: ["beta", "alpha"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await replicate(alpha);
  // The remedy for a VM with only a backup would not lead out here.
  const backup = await sojourn(alpha, "backup", "web", "--to", join(cluster.folder, "backups"));
  expect(backup.code, backup.stderr).toBe(0);
  await cutPower(alpha);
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
  const alone = await withNewKey(alpha, "init");
  await alone.call("recover", ADOPTION);
  expect(await alone.call("show", WEB)).toMatchObject({ state: "running" });
  expect(await exclusionOf(alone)).toBeUndefined();
  await alone.call("destroy", WEB);
});

test("a left-over copy is listed with its true age, and by no command once its host is revoked", async () => {
  const cluster = await Cluster.start({ names: ["beta", "alpha", "gamma"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  await createDomain(alpha, "web", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  await alpha.call("migrate", { ...WEB, to: "beta" });
  const leftAtMs = Date.now();
  await beta.call("migrate", { ...WEB, to: "gamma" });
  const onAlpha = async (host: ClusterHost) =>
    (await host.call("show", WEB)).replicas.find(({ hostName }) => hostName === "alpha");
  await until("beta tells when the VM left alpha", async () => {
    const atLeastSeconds = (Date.now() - leftAtMs) / 1000;
    const { generation, replicas } = await beta.call("show", WEB);
    const { ageSeconds = 0 } = replicas.find(({ hostName }) => hostName === "alpha") ?? {};
    return (generation === 3 && ageSeconds >= atLeastSeconds) || undefined;
  });
  expect(await onAlpha(gamma)).toMatchObject({ generation: 1 });

  expect(await sojourn(beta, "revoke", "alpha")).toMatchObject({ code: 0 });
  for (const host of [gamma, beta]) {
    await expect.poll(() => onAlpha(host)).toBeUndefined();
    for (const command of ["list", "replicas"])
      expect((await sojourn(host, command)).stdout).not.toContain("alpha");
  }
  await gamma.call("destroy", WEB);
  expect(await gamma.call("purge", { ...WEB, onlyCopy: true })).toMatchObject({ replicas: ["beta"] });
});

test("a lost site's revoked hosts boot no such VM, although they find each other", async () => {
  const cluster = await Cluster.start({ names: ["beta", "alpha", "gamma"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  await replicate(alpha);
  await cutPower(alpha);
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

test("a host that was revoked while it was down adopts, restores and gives up no VM, and its remedy leads out", async () => {
  const cluster = await Cluster.start({ names: ["alpha", "beta"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await replicate(alpha);
  const restoring = await backUpDb(alpha, beta);
  await beta.kill9();
  await alpha.call("revoke", { host: "beta", force: true });

  await beta.start();
  await expect(beta.call("recover", ADOPTION)).rejects.toMatchObject({ code: "HOST_EXCLUDED" });
  expect(await beta.call("show", WEB)).toMatchObject({ hostName: "alpha" });
  await expectNoRestore(beta, restoring);
  await expect(beta.call("purge", { domain: "db" })).rejects.toMatchObject({
    code: "PURGE_REFUSED",
    message: expect.stringContaining("no longer admits this host"),
  });

  // It revokes a member only by force, and with a warning.
  expect(await sojourn(beta, "revoke", "alpha")).toMatchObject({
    code: 2,
    stderr: expect.stringContaining("no longer admits this host"),
  });
  const { code, stdout } = await sojourn(beta, "revoke", "alpha", "--force");
  expect(code).toBe(0);
  expect(stdout).toMatch(/alpha may still run .*db/);
  expect(stdout).not.toContain("sojourn restore");

  for (const domain of ["web", "db"]) await alpha.call("destroy", { domain });
  const alone = await withNewKey(beta, "init");
  await alone.call("recover", ADOPTION);
  expect(await alone.call("show", WEB)).toMatchObject({ state: "running" });
  const restored = await sojourn(alone, ...restoring);
  expect(restored.code, restored.stderr).toBe(0);
  await alone.call("destroy", WEB);
});

test("a host that is revoked while it runs stops a restore after its plan, and restores no VM of a member", async () => {
  const cluster = await Cluster.start({ names: ["alpha", "beta"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await createDomain(beta, "web", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  const from = join(cluster.folder, "backups");
  expect((await sojourn(beta, "backup", "web", "--to", from)).code).toBe(0);
  await beta.call("destroy", WEB);
  await beta.call("purge", { ...WEB, onlyCopy: true });
  const restoring = await backUpDb(alpha, beta);

  await using opened = new AsyncDisposableStack();
  const later = closingWith(opened);
  const folder = await openFolder(from, later, { dataDir: beta.dataDir, isSalvage: false });
  const [id, planned] = [randomUUID(), Promise.withResolvers()];
  const onEvent = (news: RestoreNews) => {
    if ("socket" in news) later({ close: offerFile(news.socket, folder) });
    else if ("plan" in news) planned.resolve(news.plan);
  };
  const done = beta.call("restore", { ...WEB, id, from }, { onEvent });
  await Promise.race([planned.promise, done]);
  await alpha.call("revoke", { host: "beta" });
  await until("beta knows that it is out", () => exclusionOf(beta));
  const refused = expect(done).rejects.toThrow("no longer admits this host");
  await beta.call("confirm-restore", { id, isConfirmed: true });
  await refused;
  expect(
    (await beta.call("list", {})).filter(({ name, state }) => name === "web" && state !== "gone"),
  ).toEqual([]);
  await expectNoRestore(beta, restoring);
});

test("a host that was excluded with another joins again with its key, and starts its VM", async () => {
  const cluster = await Cluster.start({ names: ["beta", "gamma", "delta"] });
  onTestFinished(() => cluster.stop());
  const [beta, gamma, delta] = [cluster.host("beta"), cluster.host("gamma"), cluster.host("delta")];
  const alpha = await joinedHost(gamma, "alpha");
  const aliveOn = async (host: ClusterHost) =>
    (await host.call("members", {})).filter(({ state }) => state === "alive").length;
  for (const host of [alpha, beta, delta])
    await until("all have met", async () => (await aliveOn(host)) === 4);
  await replicate(alpha);
  await until("beta knows the VM", async () => (await beta.call("list", {})).length === 1);
  await until("beta knows the VM's replica", async () => {
    const { stderr } = await sojourn(beta, "revoke", "alpha");
    return stderr.includes("web (replicas: beta)");
  });
  await cutPower(alpha);
  await gamma.kill9();
  const refused = await refusal(beta, ["revoke", "gamma", "--with-admitted"], "HOST_HAS_DOMAINS");
  expect(refused.message).toContain("alpha has web (replicas: beta)");
  const { domains } = await beta.call("revoke", { host: "gamma", withAdmitted: true, force: true });
  expect(domains).toEqual([{ name: "web", hostName: "alpha", copies: ["beta"] }]);
  await until("delta has the revocation", async () =>
    (await delta.call("members", {})).find(({ state }) => state === "revoked"),
  );

  await alpha.start();
  await refusal(alpha, ["start", "web"], "HOST_EXCLUDED");
  // This member has told alpha of the exclusion, and cannot take that back.
  await beta.kill9();
  const joined = await sojourn(alpha, "join", await tokenOf(delta));
  expect(joined.code, joined.stderr).toBe(0);
  await alpha.call("start", WEB);
  expect(await alpha.call("show", WEB)).toMatchObject({ state: "running" });
  expect(await exclusionOf(alpha)).toBeUndefined();
  await alpha.call("destroy", WEB);
});

test("`revoke --with-admitted` is refused if the hosts together are a majority of a VM's voters", async () => {
  const cluster = await Cluster.start({ names: ["alpha", "beta"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  const gamma = await joinedHost(beta, "gamma");
  for (const host of [alpha, gamma])
    await until(
      "all have met",
      async () => (await host.call("members", {})).filter(({ state }) => state === "alive").length === 3,
    );
  await replicate(alpha);
  await sojournJson(alpha, "protect", "web", "--failover", "--witness", "gamma");
  const { message } = await refusal(alpha, ["revoke", "beta", "--with-admitted"], "DOMAIN_GUARDED");
  expect(message).toContain("without beta and gamma no majority");
  // beta has admitted gamma, so --force would not help there.
  expect((await sojourn(gamma, "revoke", "beta", "--with-admitted")).stderr).toContain("--only");
  await createDomain(beta, "db", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  await createDomain(gamma, "mail", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  await until("alpha knows the VMs", async () => (await alpha.call("list", {})).length === 3);
  const both = await refusal(alpha, ["revoke", "beta", "--with-admitted"], "HOST_HAS_DOMAINS");
  expect(both.message).toContain("beta has db (no replica elsewhere), and gamma has mail");
  await gamma.call("destroy", { domain: "mail" });
});
