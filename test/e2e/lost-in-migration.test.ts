/** One host of a migration is lost for good. The printed remedies must lead out, whatever step it had reached. */

import { existsSync } from "node:fs";
import { expect, test } from "vitest";
import type { Purged } from "../../node/contract/api.ts";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { createDomain, expectUnharmed, losePower, refusal, sojourn, sojournJson } from "./hosts.ts";
import { joinedHost, shareCluster } from "./shared-cluster.ts";

// A block that the guest writes again after it was sent is left for post-copy.
const CONFIG = { migration: { hotSendsMax: 1 } };

/** The source of the migration. Most tests revoke it, so each has a new one. */
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;
let web: string;
let id: string;

shareCluster({ names: ["beta", "gamma"], config: CONFIG }, async (cluster, name) => {
  [beta, gamma, web] = [cluster.host("beta"), cluster.host("gamma"), name];
  alpha = await joinedHost(beta, `source-of-${name}`, CONFIG);
  await Cluster.of({ ...cluster, hosts: [alpha, beta, gamma] }).formed();
  ({ id } = await createDomain(alpha, web));
});

const givingUp = (): string[] => ["destroy", web, "--purge", "--only-copy"];
const adopting = (): string[] => ["recover", web, "--adopt", "--reason", "its host burned"];

async function untilDead(host: ClusterHost, ...watchers: ClusterHost[]): Promise<void> {
  for (const watcher of watchers)
    await until(`${watcher.name} misses ${host.name}`, async () =>
      (await watcher.call("members", {})).find(
        ({ hostName, state }) => hostName === host.name && state === "dead",
      ),
    );
}

async function lose(host: ClusterHost): Promise<void> {
  await losePower(host);
  await untilDead(host, ...[alpha, beta, gamma].filter((other) => other !== host));
}

/** Begins a migration to beta, and waits until alpha stands at `point`. `ended` never rejects. */
async function standAt(point: FaultPoint): Promise<{ ended: Promise<unknown> }> {
  const faults = new FaultLog(alpha);
  await alpha.call("arm-fault", { point, action: "stall:60000" });
  const ended = alpha.call("migrate", { domain: web, to: "beta" }).catch(() => undefined);
  await faults.fired(point);
  return { ended };
}

/** Loses alpha at `point` of a migration. The guest writes just before its freeze, so that beta lacks blocks. */
async function loseSourceAt(point: FaultPoint): Promise<void> {
  await alpha.call("arm-fault", { point, action: "kill" });
  const { ended } = await standAt("source-memory-copy");
  const writes = async (): Promise<number> =>
    (await alpha.call("show", { domain: web })).guest!.writes as number;
  const before = await writes();
  await until("the guest writes", async () => (await writes()) > before + 60);
  await alpha.call("arm-fault", { point: "source-memory-copy", action: "release" });
  await ended;
  await lose(alpha);
}

/** Lets the guest on beta read all its blocks, and waits until it hangs at a missing one. */
async function readMissingBlocks(): Promise<void> {
  void beta.call("verify", { domain: web }).catch(() => undefined);
  let last: unknown;
  const hangs = async (): Promise<boolean> => {
    const { requests, reads } = (await beta.call("show", { domain: web })).guest as {
      requests: { issued: number };
      reads: number;
    };
    const [earlier, now] = [last, (last = reads)];
    return requests.issued > 0 && earlier === now;
  };
  await until("the guest waits for a block", hangs, { everyMs: 500 });
}

async function replicateToGamma(...options: string[]): Promise<void> {
  await sojournJson(alpha, "protect", web, "--on", "gamma", "--every", "1h", ...options);
  await until("a point on gamma", async () => (await alpha.call("points", { domain: web }))[0]?.point);
}

async function backUp(): Promise<string[]> {
  const folder = `${alpha.dataDir}-backup`;
  expect(await sojourn(alpha, "backup", web, "--to", folder)).toMatchObject({ code: 0 });
  return ["restore", web, "--from", folder, "--yes"];
}

async function revoke(host: ClusterHost, ...words: string[]): Promise<void> {
  expect(await sojourn(host, "revoke", ...words)).toMatchObject({ code: 0 });
}

test("a VM whose source is lost in post-copy is reported, given up, and adopted from its replica", async () => {
  await replicateToGamma("--failover");
  await loseSourceAt("source-postcopy");
  await readMissingBlocks();
  const lacks = `${web} is in post-copy from ${alpha.name}`;
  for (const host of [beta, gamma]) {
    await expect
      .poll(() => sojourn(host, "status"))
      .toMatchObject({ code: 1, stdout: expect.stringContaining(`! ${lacks}`) });
    expect(await sojourn(host, "revoke", alpha.name)).toMatchObject({
      code: 2,
      stderr: expect.stringContaining(lacks),
    });
    expect(await sojourn(host, "recover", web)).toMatchObject({
      code: 4,
      stdout: expect.stringMatching(
        new RegExp(
          `\`sojourn revoke ${alpha.name} --force\`.*\`sojourn destroy ${web} --purge --only-copy\` on beta`,
        ),
      ),
    });
  }
  // A source that is only silent may come back.
  await refusal(beta, givingUp(), "MIGRATION_BUSY");

  await revoke(beta, alpha.name, "--force");
  await refusal(beta, ["destroy", web, "--purge"], "PURGE_REFUSED");
  const guest = (await beta.call("show", { domain: web })).guest!.pid;
  const { left } = await sojournJson<Purged>(beta, ...givingUp());
  expect(left).toEqual([expect.stringContaining("root.raw.aside-2-")]);
  expect([left[0]!, `/proc/${guest}/exe`].map(existsSync)).toEqual([true, false]);

  await until(
    `gamma knows that no host has ${web}`,
    async () => (await gamma.call("show", { domain: web })).state !== "running",
  );
  await sojournJson(gamma, ...adopting());
  await expectUnharmed(gamma, web);
  await expect
    .poll(() => beta.call("show", { domain: web }))
    .toMatchObject({ hostName: "gamma", state: "running" });
  await gamma.call("migrate", { domain: web, to: "beta" });
  await expectUnharmed(beta, web);

  expect((await sojourn(beta, "purge")).stdout).toContain("given up in post-copy");
  await beta.call("remove-left-over", { domain: web });
  expect(existsSync(left[0]!)).toBe(false);
  await expectUnharmed(beta, web);
}, 240_000);

test("a VM that loses its source on the way to its replica's host boots from that replica's point", async () => {
  await replicateToGamma();
  await sojournJson(alpha, "protect", web, "--on", "beta", "--every", "1h", "--failover");
  await until(
    "two points",
    async () => (await alpha.call("points", { domain: web })).filter(({ point }) => point).length === 2,
  );
  await loseSourceAt("source-postcopy");
  await readMissingBlocks();
  expect((await sojourn(beta, "recover", web)).stdout).toMatch(
    new RegExp(
      `\`sojourn revoke ${alpha.name} --force\`.*--adopt --reason TEXT\` on beta boots the VM from point 1`,
    ),
  );
  // A source that is only silent may come back.
  expect(await sojourn(beta, ...adopting())).toMatchObject({ code: 4 });

  await revoke(beta, alpha.name, "--force");
  expect((await refusal(beta, givingUp(), "PURGE_REFUSED")).remedy).toContain("--adopt");
  expect(await sojourn(beta, ...adopting())).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("(point 1."),
  });
  await expectUnharmed(beta, web);
  expect((await sojourn(beta, "purge")).stdout).toContain("given up in post-copy");
  await beta.call("migrate", { domain: web, to: "gamma" });
  await expectUnharmed(gamma, web);
}, 240_000);

test("a host that waits for missing blocks gives its VM up when another host has adopted it", async () => {
  await replicateToGamma();
  await loseSourceAt("source-postcopy");
  await readMissingBlocks();
  const guest = (await beta.call("show", { domain: web })).guest!.pid;
  await beta.kill9();
  await untilDead(beta, gamma);
  await sojournJson(gamma, ...adopting());
  await beta.start();
  await until("the old guest has ended", () => !existsSync(`/proc/${guest}/exe`));
  await expect
    .poll(() => beta.call("show", { domain: web }))
    .toMatchObject({ hostName: "gamma", state: "running" });
}, 240_000);

test("a half-received guest ends when its source is lost and another host has adopted the VM", async () => {
  await replicateToGamma();
  const before = processesOf(beta.dataDir).length;
  await standAt("source-memory-copy");
  await until("a guest waits for its memory", () => processesOf(beta.dataDir).length > before);
  await lose(alpha);
  await sojournJson(gamma, ...adopting());
  await until("that guest has ended", () => processesOf(beta.dataDir).length === before);
  await gamma.call("migrate", { domain: web, to: "beta" });
  await expectUnharmed(beta, web);
}, 240_000);

test("a prepared guest that lacks blocks ends when another host has adopted the VM, and the source is revoked", async () => {
  await replicateToGamma();
  await loseSourceAt("source-before-handover-persist");
  const before = processesOf(beta.dataDir).length;
  await sojournJson(gamma, ...adopting());
  const { stderr } = await sojourn(gamma, "migrate", web, "beta");
  expect(stderr).toContain("by another host");
  await revoke(gamma, /`sojourn revoke (\S+)`/.exec(stderr)![1]!);
  await until("the paused guest has ended", () => processesOf(beta.dataDir).length < before);
  await gamma.call("migrate", { domain: web, to: "beta" });
  await expectUnharmed(beta, web);
}, 240_000);

test("a restore ends the paused guest that waits for the handover from a lost source", async () => {
  const restore = await backUp();
  await loseSourceAt("source-before-handover-persist");
  const guests = () => processesOf(beta.dataDir).length;
  const before = guests();
  await revoke(gamma, alpha.name, "--force");
  await sojournJson(gamma, ...restore);
  await until("the paused guest has ended", () => guests() < before);
  await expect.poll(async () => (await sojourn(beta, "purge")).stdout).toContain(`${id}/root.raw`);
}, 240_000);

test("giving a lost VM up ends the paused guest that waits for its handover", async () => {
  await loseSourceAt("source-before-handover-persist");
  const before = processesOf(beta.dataDir).length;
  await revoke(beta, alpha.name, "--force");
  await refusal(beta, ["destroy", web, "--purge"], "PURGE_REFUSED");
  await sojournJson(beta, ...givingUp());
  await until("the paused guest has ended", () => processesOf(beta.dataDir).length < before);
  await expect.poll(async () => (await sojourn(beta, "purge")).stdout).toContain(`${id}/root.raw`);
}, 240_000);

test("a VM can be changed and removed if its lost source has not confirmed the end of a migration", async () => {
  await loseSourceAt("source-completed");
  await sojournJson(beta, "destroy", web);
  await sojournJson(beta, "set", web, "--disk", "more=1MiB");
  expect((await beta.call("show", { domain: web })).vbds.map(({ name }) => name)).toEqual(["root", "more"]);
  await revoke(beta, alpha.name);
  await sojournJson(beta, ...givingUp());
}, 240_000);

// This test is the last one, because it revokes beta.
test("after a cancelled migration to a lost host, a VM can be restored and changed, but released only after `revoke`", async () => {
  const { ended } = await standAt("source-precopy");
  await lose(beta);
  await alpha.call("arm-fault", { point: "source-precopy", action: "release" });
  await sojournJson(alpha, "cancel", web);
  await ended;
  await sojournJson(alpha, ...(await backUp()));
  await sojournJson(alpha, "start", web);
  await sojournJson(alpha, "set", web, "--name", "shop");
  const { remedy } = await refusal(alpha, ["release", "shop"], "MIGRATION_BUSY");
  expect(remedy).toContain("`sojourn revoke beta`");
  await revoke(alpha, "beta");
  await alpha.call("migrate", { domain: "shop", to: "gamma" });
  await expectUnharmed(gamma, "shop");
}, 240_000);
