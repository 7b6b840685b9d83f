/** Tests the leases and the voters of domains with failover, while no host takes over. */

import { cpSync, existsSync, mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { DomainDetail } from "../../node/contract/api.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { readSaved } from "../../node/fencing/orders.ts";
import { uptimeMs } from "../../node/system/uptime.ts";
import { LevelMetadata, type Metadata } from "../../storage/metadata/metadata.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { mayMount } from "../privileges.ts";
import { variants } from "../seeded.ts";
import { alpha, beta, cluster, gamma, isReady, startThreeHosts, untilShown, web } from "./failover-stage.ts";
import { createDomain, expectUnharmed, losePower, sojourn, sojournJson } from "./hosts.ts";

const SMALL = { fillBytes: 2 ** 20, workload: "idle" };

// The busy VM needs a slow link.
startThreeHosts({ migration: { bandwidthMaxBytesPerSecond: "2MiB" } });

/** Opens the guard's records of a host whose daemon is down. */
async function withRecords<T>(
  host: ClusterHost,
  work: (guards: Metadata["guards"]) => Promise<T>,
): Promise<T> {
  const metadata = await LevelMetadata.open({ folder: hostPaths(host.dataDir).metadata });
  return work(metadata.guards).finally(() => metadata.close());
}

/** When the lease of a guarded domain ends, as the fuse knows it. */
function suspendAtMs(host: ClusterHost, id: string): number {
  return readSaved(fencingFolder(host.dataDir)).order.wicks[id]!.suspendAtMs;
}

// This test is the first one, because the others give the hosts a guarded domain.
test("hosts without a guarded domain have no fuse, and store nothing of a guard", async () => {
  await createDomain(alpha, web, SMALL);
  await sojournJson(alpha, "protect", web, "--on", "beta");
  await sojournJson(alpha, "migrate", web, "gamma");
  for (const { dataDir } of cluster.hosts)
    expect([fencingFolder(dataDir), join(dataDir, "leases")].filter(existsSync)).toEqual([]);
  for (const host of variants([beta, alpha, gamma])) {
    await host.stop();
    const stored = await withRecords(host, async (guards) => [
      ...(await guards.list()),
      ...(await guards.invitations()),
    ]);
    expect(stored).toEqual([]);
    expect(readdirSync(host.dataDir).filter((name) => name.includes("seal"))).toEqual([]);
  }
});

test("`drain` moves a guarded domain to the host that would take over", async () => {
  await createDomain(alpha, web, SMALL);
  await sojournJson(alpha, "protect", web, "--failover", "--witness", "gamma");
  await untilShown(alpha, isReady);
  const untried = (await alpha.call("metrics", {})).find(({ name }) => name.endsWith("restart_copy_untried"));
  expect(untried?.samples).toEqual([{ labels: { domain: web, host: "beta" }, value: 1 }]);
  expect(await sojourn(alpha, "drain")).toMatchObject({
    code: 0,
    stdout: `moved   ${web}: the VM is now replicated to alpha instead of beta\n`,
  });
  await expectUnharmed(beta, web);
  await alpha.call("maintenance", { on: false });
});

test("a busy VM that `migrate` or `drain` restarts has failover again at its destination", async () => {
  const work = {
    workload: "idle",
    fillBytes: 2 ** 18,
    memoryPagesPerSecond: 20_000,
    touchedMemoryBytes: 2 ** 21,
  };
  await alpha.call("create", {
    name: web,
    hypervisor: "wasm",
    memoryBytes: 2 ** 23,
    vbds: [{ name: "root", sizeBytes: 2 ** 20 }],
    config: JSON.stringify(work),
  });
  await expectUnharmed(alpha, web);
  await sojournJson(alpha, "protect", web, "--on", "beta", "--failover", "--witness", "gamma");
  await untilShown(alpha, isReady);
  const busy = ["--max-downtime", "100ms", "--if-busy", "restart"];
  for (const [from, to, command, words] of [
    [alpha, beta, ["migrate", web, "beta"], "shut down and booted again"],
    [beta, alpha, ["drain", "--to", "alpha"], "was restarted"],
  ] as const) {
    const { code, stdout, stderr } = await sojourn(from, ...command, ...busy);
    expect({ code, stdout }, stderr).toEqual({ code: 0, stdout: expect.stringContaining(words) });
    expect(stdout).not.toContain("failover is not on");
    expect((await untilShown(to, isReady)).restart?.takesOver).toBe(from.name);
    await untilShown(gamma, ({ restart }) => restart?.state === "ready" && restart.takesOver === from.name);
    await expectUnharmed(to, web);
  }
  await beta.call("maintenance", { on: false });
});

test("a daemon renews its leases just before it ends", async () => {
  const { id } = await createDomain(alpha, web, SMALL);
  await sojournJson(alpha, "protect", web, "--on", "beta", "--failover", "--patience", "10");
  await untilShown(alpha, isReady);
  const stoppedAtMs = uptimeMs();
  await alpha.stop();
  expect(suspendAtMs(alpha, id)).toBeGreaterThanOrEqual(stoppedAtMs + 120_000);
});

test("an owner that hears of an election suspends its guest before its lease is over", async () => {
  const { id } = await createDomain(alpha, web, SMALL);
  await sojournJson(alpha, "protect", web, "--on", "beta", "--failover", "--patience", "3");
  await untilShown(alpha, isReady);
  // For alpha, this is an election that took place while its clock stood still.
  await gamma.stop();
  await withRecords(gamma, async (guards) => {
    const record = (await guards.get(id))!;
    const won = { term: 2, generation: 3, since: 3, owner: beta.hostId, copies: [] };
    await guards.put({ ...record, promised: 2, claim: { ...record.claim, ...won } });
  });
  const leaseEndMs = suspendAtMs(alpha, id);
  await gamma.start();
  await untilShown(alpha, ({ state }) => state === "suspended");
  expect(uptimeMs()).toBeLessThan(leaseEndMs);
});

test.skipIf(!mayMount())(
  "leases are shorter if the voters' clocks run fast, and `status` says so",
  async () => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-clock-"));
    const clock = join(folder, "uptime");
    const tick = (flag: string): void =>
      writeFileSync(clock, (uptimeMs() / 800).toFixed(2).padStart(16, "0"), { flag });
    tick("w");
    const timer = setInterval(tick, 20, "r+");
    onTestFinished(() => {
      clearInterval(timer);
      rmSync(folder, { recursive: true });
    });
    const fast = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /proc/uptime; exec "$@"', clock];
    const skewed = await Cluster.start({
      names: ["alpha", "beta", "gamma"],
      place: (name) => ({ ip: "127.0.0.1", within: name === "alpha" ? [] : fast }),
    });
    onTestFinished(() => skewed.stop());
    const alpha = skewed.host("alpha");
    const { id } = await createDomain(alpha, web, SMALL);
    await sojournJson(alpha, "protect", web, "--failover", "--patience", "2");
    const namesBoth = ({ restart }: DomainDetail): boolean =>
      /beta.*gamma|gamma.*beta/.test(`${restart?.problem}`);
    await untilShown(alpha, namesBoth);
    expect((await alpha.call("status", {})).wants.map(({ says }) => says)).toContainEqual(
      expect.stringMatching(
        new RegExp(`failover of ${web} has a problem: time runs \\d+ % faster on .* than on alpha`),
      ),
    );
    // A fresh lease has 24 s if the clocks agree. A promise of 50 s ends 10 s earlier on a clock that is a quarter faster.
    // A late answer makes a clock look slower, so the first measurements may shorten the lease by less.
    await until("a fresh lease that is short", async () => {
      const before = suspendAtMs(alpha, id);
      await until("the next lease", () => suspendAtMs(alpha, id) > before);
      return suspendAtMs(alpha, id) - uptimeMs() < 18_000;
    });
    expect((await alpha.call("show", { domain: web })).state).toBe("running");
  },
);

test("a voter whose journal comes from a backup is blank, and one that has only lost power is not", async () => {
  const { id } = await createDomain(alpha, web, SMALL);
  await sojournJson(alpha, "protect", web, "--on", "beta", "--failover", "--patience", "3");
  await untilShown(alpha, isReady);
  const afterStart = async (): Promise<unknown> => {
    await gamma.start();
    await gamma.stop();
    return withRecords(gamma, (guards) => guards.get(id));
  };
  await losePower(gamma);
  expect(await afterStart()).toMatchObject({ isBlank: false });

  const [journal, backup] = [hostPaths(gamma.dataDir).metadata, join(cluster.folder, "backup")];
  cpSync(journal, backup, { recursive: true });
  await withRecords(gamma, async (guards) => guards.put({ ...(await guards.get(id))!, promised: 2 }));
  rmSync(journal, { recursive: true });
  cpSync(backup, journal, { recursive: true });
  expect(await afterStart()).toMatchObject({ promised: 1, isBlank: true });
});
