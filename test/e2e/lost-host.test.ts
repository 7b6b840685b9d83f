/** A host is lost with its VMs, and only backups bring them back. The tests build on each other. */

import { cpSync, existsSync, rmSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { Restored } from "../../node/contract/api.ts";
import { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, refusal, sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";

const MIB = 1 << 20;

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;
/** By name: each VM's id before the loss, and the point of its last backup. */
const lost: Record<string, { domain: string; point: string }> = {};
let shopGuest: number;

const folderOf = (name: string): string => join(cluster.folder, `backup-${name}`);
const restoring = (name: string): string[] => ["restore", name, "--from", folderOf(name)];

async function backUp(host: ClusterHost, name: string): Promise<{ domain: string; point: string }> {
  const { code, stdout, stderr } = await sojourn(host, "backup", name, "--to", folderOf(name), "--json");
  expect(code, stderr).toBe(0);
  return JSON.parse(stdout);
}

function untilNamed(host: ClusterHost, name: string, ids: readonly string[]): Promise<true> {
  return until(`${host.name} knows only ${ids} as ${name}`, async () => {
    const rows = (await host.call("list", {})).filter((row) => row.name === name && row.state !== "gone");
    return rows.map(({ id }) => id).join() === ids.join() || undefined;
  });
}

async function replicate(from: ClusterHost, domain: string, host: string): Promise<void> {
  await from.call("protect", { domain, host, everyMs: 3_600_000 });
  await until(
    `a point on ${host}`,
    async () => (await from.call("points", { domain })).find(({ hostName }) => hostName === host)?.point,
  );
}

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["beta", "alpha", "gamma"] });
  [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  for (const name of ["web", "shop", "scratch"])
    await createDomain(alpha, name, { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  for (const domain of ["web", "scratch"]) await alpha.call("stop", { domain });
  await backUp(alpha, "web");
  await beta.call("status", {});
  for (const name of ["web", "shop"]) lost[name] = await backUp(alpha, name);
  for (const host of ["beta", "gamma"]) await replicate(alpha, "shop", host);
  shopGuest = (await alpha.call("show", { domain: "shop" })).guest!.pid as number;
  await alpha.kill9();
  await until("beta misses alpha", async () =>
    (await beta.call("members", {})).find(({ state }) => state === "dead"),
  );
});
afterAll(() => cluster?.stop());

test("the other hosts name each VM's last backup, although they were not asked before the loss", async () => {
  for (const host of [beta, gamma]) {
    const { backups = [] } = await host.call("status", {});
    const points = Object.fromEntries(backups.map(({ name, last }) => [name, last?.point]));
    expect(points).toEqual({ web: lost.web!.point, shop: lost.shop!.point });
    expect(JSON.stringify(backups)).not.toContain(cluster.folder);
  }
});

test("the remedies lead through `revoke` to the VM under its name, and its backups go on", async () => {
  const revoke = "`sojourn revoke alpha --force`";
  expect((await refusal(beta, restoring("web"), "RESTORE_REFUSED")).remedy).toContain(revoke);
  await expect(beta.call("purge", { domain: "scratch" })).rejects.toMatchObject({
    remedy: expect.stringContaining(revoke),
  });
  await expect(beta.call("set", { domain: "web", name: "w" })).rejects.toMatchObject({
    remedy: expect.stringContaining("`sojourn recover web`"),
  });
  expect((await sojourn(beta, "revoke", "alpha", "--force")).stdout).toContain(
    "`sojourn restore web --from FOLDER`",
  );

  const { domain } = await sojournJson<Restored>(beta, ...restoring("web"));
  expect(sha256(await vbdPath(beta, "web"))).toBe(sha256(join(folderOf("web"), "root.raw")));
  for (const host of [beta, gamma]) await untilNamed(host, "web", [domain!]);
  await refusal(gamma, restoring("web"), "COMMANDS_NOT_TAKEN");
  await beta.call("start", { domain: "web" });
  await beta.call("migrate", { domain: "web", to: "gamma" });
  expect(await backUp(gamma, "web")).toMatchObject({ domain });
});

test("a lost VM without a backup is given up, which frees its name on all hosts", async () => {
  await beta.call("purge", { domain: "scratch" });
  for (const host of [beta, gamma]) await untilNamed(host, "scratch", []);
});

test("newer replicas need consent, and stay as they are beside the restored VM's replica", async () => {
  const replica = await vbdPath(gamma, "shop");
  const before = sha256(replica);
  expect(await sojourn(beta, ...restoring("shop"))).toMatchObject({
    code: 2,
    stdout: expect.stringContaining("`sojourn recover shop --adopt --reason TEXT` on gamma"),
  });
  const { domain } = await sojournJson<Restored>(beta, ...restoring("shop"), "--yes");
  for (const host of [beta, gamma]) await untilNamed(host, "shop", [domain!]);
  await replicate(beta, "shop", "gamma");
  await refusal(gamma, ["recover", lost.shop!.domain, "--adopt", "--reason", "why not"], "DOMAIN_REPLACED");
  expect(await vbdPath(gamma, "shop")).not.toBe(replica);
  expect(sha256(replica)).toBe(before);
  expect((await beta.call("status", {})).wants.map(({ code }) => code)).not.toContain("HOST_SILENT");
});

test("the lost host comes back: it boots no second copy, and ends its old guest when it joins again", async () => {
  await alpha.start();
  const disk = await vbdPath(alpha, "web");
  const before = sha256(disk);
  for (const method of ["start", "recover"] as const)
    await expect(alpha.call(method, { domain: "web" })).rejects.toMatchObject({ code: "HOST_EXCLUDED" });
  await alpha.call("start", { domain: "scratch" });
  await alpha.stop();

  const { name, dataDir, ports } = alpha;
  const isRunning = (): boolean => existsSync(`/proc/${shopGuest}/exe`);
  expect(isRunning()).toBe(true);
  rmSync(join(dataDir, "host.key"));
  const { token } = await beta.call("invite", {});
  const { stdout } = await runSojourn(["join", token, "--data-dir", dataDir, "--json"]);
  const again = new ClusterHost({ name, dataDir, ports, hostId: JSON.parse(stdout).host, env: {} });
  await again.start();
  try {
    await until("the old guest has ended", async () => !isRunning() || undefined);
    await untilNamed(again, "web", [(await gamma.call("show", { domain: "web" })).id]);
    await gamma.call("migrate", { domain: "web", to: "alpha" });
    expect(sha256(disk)).toBe(before);
    // No restore has replaced this one, so it can come back although it was given up.
    await again.call("recover", { domain: "scratch", adopt: { reason: "found again", user: "test" } });
    await untilNamed(beta, "scratch", [(await again.call("show", { domain: "scratch" })).id]);
  } finally {
    await again.kill9();
  }
});

test("a host whose journal is older than its VM restores that VM, also under the name that it got later", async () => {
  const [journal, saved] = [hostPaths(gamma.dataDir).metadata, join(cluster.folder, "journal")];
  await gamma.stop();
  cpSync(journal, saved, { recursive: true });
  await gamma.start();
  const { id } = await createDomain(gamma, "wiki", { fillBytes: MIB, vbdBytes: 4 * MIB });
  await gamma.call("stop", { domain: "wiki" });
  await backUp(gamma, "wiki");
  await gamma.call("set", { domain: "wiki", name: "docs" });
  await untilNamed(beta, "docs", [id]);
  await gamma.stop();
  rmSync(journal, { recursive: true });
  cpSync(saved, journal, { recursive: true });
  await gamma.start();
  await untilNamed(gamma, "docs", [id]);
  const { domain } = await sojournJson<Restored>(gamma, "restore", "docs", "--from", folderOf("wiki"));
  for (const host of [beta, gamma]) await untilNamed(host, "docs", [domain!]);
  await gamma.call("start", { domain: "docs" });
});

test("a host that was down learns of the backups, and two restores of one backup do not both run", async () => {
  await beta.stop();
  const { domain, point } = await backUp(gamma, "docs");
  await createDomain(gamma, "mail", { fillBytes: MIB, vbdBytes: 4 * MIB, workload: "idle" });
  await backUp(gamma, "mail");
  await gamma.stop();
  await beta.start();
  const second = await sojournJson<Restored>(beta, ...restoring("mail"));
  await gamma.start();
  await until(
    "beta knows both",
    async () => (await beta.call("list", {})).filter(({ name }) => name === "mail")[1],
  );
  await expect(beta.call("start", { domain: second.domain! })).rejects.toMatchObject({
    code: "DOMAIN_REPLACED",
  });
  await until("beta has the record without being asked for it", async () =>
    (await beta.call("backup-records", {})).find(
      (record) => record.domain === domain && record.last?.point === point,
    ),
  );
});
