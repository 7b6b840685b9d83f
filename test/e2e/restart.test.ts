/** Tests domains that restart by themselves, with three daemons and the real times of a lease. */

import { cpSync, existsSync, mkdtempSync, readdirSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, expect, onTestFinished, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { CustodyReport, DomainDetail, RecoverReport, Restarting } from "../../node/contract/api.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { readSaved } from "../../node/fencing/orders.ts";
import { uptimeMs } from "../../node/system/uptime.ts";
import { LevelMetadata, type Metadata } from "../../storage/metadata/metadata.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { mayMount } from "../privileges.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";

let cluster: Cluster;
afterEach(() => cluster?.stop());

async function threeHosts(domain = "web"): Promise<[ClusterHost, ClusterHost, ClusterHost]> {
  cluster = await Cluster.start({
    names: ["alpha", "beta", "gamma"],
    config: { restart: { afterBootMs: 0 } },
  });
  await createDomain(cluster.host("alpha"), domain);
  return [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
}

/** Kills the daemon, the fuse and the guests at once, like a power failure. */
async function losePower(host: ClusterHost): Promise<void> {
  await host.kill9();
  for (const pid of processesOf(host.dataDir)) killQuietly(pid);
  await removeFuse(fencingFolder(host.dataDir));
}

/** Opens the guard's records of a host whose daemon is down. */
async function withRecords<T>(
  host: ClusterHost,
  work: (guards: Metadata["guards"]) => Promise<T>,
): Promise<T> {
  const metadata = await LevelMetadata.open({ folder: hostPaths(host.dataDir).metadata });
  return work(metadata.guards).finally(() => metadata.close());
}

/** When the lease of the host's only guarded domain ends, as the fuse knows it. */
function suspendAtMs(host: ClusterHost): number {
  return Object.values(readSaved(fencingFolder(host.dataDir)).order.wicks)[0]!.suspendAtMs;
}

function untilShown(host: ClusterHost, holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  const look = async (): Promise<DomainDetail | undefined> => {
    const seen = await host.call("show", { domain: "web" }).catch(() => undefined);
    return seen !== undefined && holds(seen) ? seen : undefined;
  };
  return until(`web on ${host.name} as ${holds}`, look, { timeoutMs: 90_000 });
}

const runsOn = (host: ClusterHost) => (seen: DomainDetail) =>
  seen.hostName === host.name && seen.state === "running";
const isReady = ({ restart }: DomainDetail): boolean =>
  restart?.state === "ready" && restart.voters.every(({ answers }) => answers);

test("the domain of a lost host boots on the host with its copy, and the old owner does not run it again", async () => {
  const [alpha, beta, gamma] = await threeHosts();
  const begun = await sojourn(alpha, "protect", "web", "--failover", "--witness", "gamma");
  expect(begun.stdout, begun.stderr).toContain("web has automatic failover. alpha, beta, gamma vote");
  const before = await untilShown(alpha, isReady);
  expect(before).toMatchObject({
    protection: [{ hostName: "beta", everySeconds: 60 }],
    restart: { takesOver: "beta" },
  });
  expect((await sojourn(alpha, "list")).stdout).toMatch(/beta .* ago; failover/);
  expect(JSON.stringify(await alpha.call("metrics", {}))).toContain("restart_ready");

  await losePower(alpha);
  const lostAtMs = performance.now();
  // Each voter notices the loss by itself.
  for (const host of [gamma, beta])
    await untilShown(host, ({ restart }) => restart?.state === "electing" && restart.takesOver === "beta");
  const waits = await sojourn(beta, "recover", "web", "--json");
  expect((JSON.parse(waits.stdout) as RecoverReport).advice).toMatch(
    /has automatic failover: .* beta takes over/,
  );
  await untilShown(beta, runsOn(beta));
  // The last grant was at most 2 s before the loss, and binds for 25 s.
  expect(performance.now() - lostAtMs).toBeGreaterThan(21_000);
  await expectUnharmed(beta, "web");
  const { certificates, problems } = await sojournJson<CustodyReport>(beta, "history", "web", "--verify");
  expect(problems).toEqual([]);
  expect(certificates).toMatchObject([{ kind: "adopted", fromName: "alpha", toName: "beta" }]);
  expect(certificates[0]!.votedBy?.toSorted()).toEqual(["beta", "gamma"]);
  expect((await beta.call("status", {})).wants.map(({ says }) => says)).toContain(
    "2 of 3 voters of web answer, so the loss of one more suspends the VM",
  );

  await alpha.start();
  await untilShown(alpha, runsOn(beta));
  const notice = /web restarted on beta at \d\d:\d\d, because alpha was lost; \d+ s of writes are lost/;
  const statusOn = async (host: ClusterHost): Promise<string> => (await sojourn(host, "status")).stdout;
  for (const host of [alpha, beta, gamma]) {
    await expect.poll(() => statusOn(host)).toMatch(notice);
    const events = async (): Promise<string> => JSON.stringify(await host.call("events", { domain: "web" }));
    await expect.poll(events).toMatch(notice);
    expect(await events()).not.toContain("moved");
  }
  expect(await statusOn(beta)).toContain("`sojourn migrate web alpha` on beta moves it back");
  expect((await sojourn(gamma, "status", "--acknowledge", "web")).stdout).toMatch(notice);
  for (const host of [alpha, beta, gamma]) await expect.poll(() => statusOn(host)).not.toMatch(notice);
  await refusal(alpha, ["recover", "web", "--adopt", "--reason", "I want it back"], "DOMAIN_GUARDED");
  expect((await untilShown(beta, isReady)).restart?.takesOver).toBe("alpha");
  await expectUnharmed(beta, "web");
  await sojournJson(beta, "destroy", "web");
  await sojournJson(beta, "destroy", "web", "--purge", "--only-copy");
  await untilShown(alpha, ({ restart }) => restart === undefined);
}, 480_000);

test("a guarded domain migrates, stops, crashes, and runs on an operator's word when its voters are lost", async () => {
  const [alpha, beta, gamma] = await threeHosts();
  const on = await sojournJson<Restarting>(
    alpha,
    "protect",
    "web",
    "--on",
    "beta",
    "--every",
    "10s",
    "--failover",
  );
  expect(on.restart).toMatchObject({ patience: 1, term: 1 });
  await refusal(alpha, ["release", "web"], "DOMAIN_GUARDED");
  expect((await refusal(alpha, ["leave"], "DOMAIN_GUARDED")).remedy).toContain("`sojourn migrate web HOST`");
  const undo = ["setup", "--service", "--undo", "--yes", "--program", "/usr/bin/sojourn", "--data-dir", "/"];
  expect((await runSojourn([...undo, "--root", alpha.dataDir])).stderr).toContain("still has VMs: web");
  await refusal(alpha, ["protect", "web", "--failover", "--witness", "gama"], "HOST_UNKNOWN");
  await untilShown(alpha, isReady);

  await sojournJson(alpha, "migrate", "web", "gamma");
  await expectUnharmed(gamma, "web");
  const moved = await untilShown(gamma, ({ restart }) => (restart?.leaseSeconds ?? 0) > 0);
  expect(moved.restart?.term).toBe(1);

  expect(await sojournJson(gamma, "stop", "web")).not.toHaveProperty("notes");
  await untilShown(beta, ({ restart }) => restart?.state === "stopped");
  await sojournJson(gamma, "start", "web");
  await untilShown(beta, ({ restart }) => restart?.state !== "stopped");

  const off = await sojournJson<Restarting>(gamma, "protect", "web", "--no-failover");
  expect(off.restart).toBeUndefined();
  await untilShown(alpha, ({ restart }) => restart === undefined);
  const patient = await sojournJson<Restarting>(gamma, "protect", "web", "--failover", "--patience", "3");
  expect(patient.restart?.leaseSeconds).toBeGreaterThan(24);
  const quick = await sojournJson<Restarting>(gamma, "protect", "web", "--failover", "--patience", "1");
  expect(quick.restart?.leaseSeconds).toBeLessThanOrEqual(12);

  // Its host is back before the voters are free, so it boots where it was.
  await losePower(gamma);
  await gamma.start();
  expect(await untilShown(gamma, runsOn(gamma))).toMatchObject({ generation: moved.generation });

  await Promise.all([losePower(alpha), losePower(beta)]);
  await untilShown(gamma, ({ state, restart }) => state === "suspended" && restart?.state === "cut-off");
  expect((await sojourn(gamma, "list")).stdout).toContain("suspended, cut off");
  expect(await gamma.call("status", {})).toMatchObject({
    isFine: false,
    wants: expect.arrayContaining([expect.objectContaining({ code: "RESTART_STUCK" })]),
  });
  await refusal(gamma, ["protect", "web", "--no-failover"], "DOMAIN_GUARDED");
  await refusal(gamma, ["revoke", "beta"], "DOMAIN_GUARDED");

  // An adoption that fails changes nothing: the guest goes on when a voter returns.
  const failed = await sojourn(gamma, "recover", "web", "--adopt", "--point", "1.1", "--reason", "a typo");
  expect(failed.code).not.toBe(0);
  await alpha.start();
  await untilShown(gamma, runsOn(gamma));
  await losePower(alpha);
  await untilShown(gamma, ({ state }) => state === "suspended");
  await sojournJson(gamma, "recover", "web", "--adopt", "--reason", "the others burnt down");
  expect((await untilShown(gamma, runsOn(gamma))).restart).toBeUndefined();
  await expectUnharmed(gamma, "web");
}, 480_000);

test("a renamed domain with a larger disk restarts on the next host if the elected one cannot boot it", async () => {
  const [alpha, beta, gamma] = await threeHosts("shop");
  await sojournJson(alpha, "protect", "shop", "--on", "beta", "--every", "10s", "--failover");
  await sojournJson(alpha, "protect", "shop", "--on", "gamma", "--every", "15s");
  await sojournJson(alpha, "set", "shop", "--name", "web");
  await sojournJson(alpha, "resize", "web", "root", "40MiB");
  const changedAtMs = Date.now();
  const isFresh = ({ protection = [] }: DomainDetail): boolean =>
    protection.filter(({ point }) => point !== undefined && Date.parse(point.at) > changedAtMs).length === 2;
  await untilShown(alpha, (seen) => isReady(seen) && isFresh(seen));

  // beta's folder for guests is a link to a disk that is gone, so no guest starts there.
  rmSync(beta.runDir, { recursive: true });
  symlinkSync(join(beta.dataDir, "gone", "run"), beta.runDir);
  await losePower(alpha);
  const failed = await untilShown(beta, ({ restart }) => restart?.says.includes("failed to boot") === true);
  expect(failed).toMatchObject({ state: "crashed", restart: { state: "electing", takesOver: "gamma" } });
  expect(await untilShown(gamma, runsOn(gamma))).toMatchObject({ vbds: [{ sizeBytes: 40 << 20 }] });
  await expectUnharmed(gamma, "web");
  await untilShown(beta, runsOn(gamma));
}, 480_000);

test("a replica with a long interval can take over soon after failover is enabled, and after a failover", async () => {
  const [alpha, beta, gamma] = await threeHosts();
  const hasPoint = (host: string, generation: number) => (seen: DomainDetail) =>
    seen.protection?.find(({ hostName }) => hostName === host)?.point?.name.startsWith(`${generation}.`) ===
    true;
  await sojournJson(alpha, "protect", "web", "--on", "gamma", "--every", "1h");
  await untilShown(alpha, hasPoint("gamma", 1));
  await sojournJson(alpha, "migrate", "web", "beta");
  await sojournJson(beta, "protect", "web", "--failover");
  expect((await untilShown(beta, isReady)).restart?.takesOver).toBe("gamma");

  await sojournJson(beta, "protect", "web", "--on", "alpha", "--every", "1h");
  await untilShown(beta, (seen) => isReady(seen) && hasPoint("alpha", 2)(seen));
  await losePower(beta);
  const isElsewhere = (seen: DomainDetail): boolean => runsOn(alpha)(seen) || runsOn(gamma)(seen);
  const { hostName, generation } = await untilShown(alpha, isElsewhere);
  const [owner, other] = hostName === "alpha" ? [alpha, gamma] : [gamma, alpha];
  await untilShown(owner, hasPoint(other.name, generation));
  await untilShown(owner, ({ restart }) => restart?.takesOver === other.name);
}, 480_000);

test("`drain` moves a guarded domain to the host that would take over", async () => {
  const [alpha, beta] = await threeHosts();
  await sojournJson(alpha, "protect", "web", "--failover", "--witness", "gamma");
  await untilShown(alpha, isReady);
  const untried = (await alpha.call("metrics", {})).find(({ name }) => name.endsWith("restart_copy_untried"));
  expect(untried?.samples).toEqual([{ labels: { domain: "web", host: "beta" }, value: 1 }]);
  expect(await sojourn(alpha, "drain")).toMatchObject({
    code: 0,
    stdout: "moved   web: the VM is now replicated to alpha instead of beta\n",
  });
  await expectUnharmed(beta, "web");
});

test("a busy VM that `migrate` or `drain` restarts has failover again at its destination", async () => {
  const config = { migration: { bandwidthMaxBytesPerSecond: "2MiB" } };
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], config });
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  const work = {
    workload: "idle",
    fillBytes: 2 ** 18,
    memoryPagesPerSecond: 20_000,
    touchedMemoryBytes: 2 ** 21,
  };
  await alpha.call("create", {
    name: "web",
    hypervisor: "wasm",
    memoryBytes: 2 ** 23,
    vbds: [{ name: "root", sizeBytes: 2 ** 20 }],
    config: JSON.stringify(work),
  });
  await expectUnharmed(alpha, "web");
  await sojournJson(alpha, "protect", "web", "--on", "beta", "--failover", "--witness", "gamma");
  await untilShown(alpha, isReady);
  const busy = ["--max-downtime", "100ms", "--if-busy", "restart"];
  for (const [from, to, command, words] of [
    [alpha, beta, ["migrate", "web", "beta"], "shut down and booted again"],
    [beta, alpha, ["drain", "--to", "alpha"], "was restarted"],
  ] as const) {
    const { code, stdout, stderr } = await sojourn(from, ...command, ...busy);
    expect({ code, stdout }, stderr).toEqual({ code: 0, stdout: expect.stringContaining(words) });
    expect(stdout).not.toContain("failover is not on");
    expect((await untilShown(to, isReady)).restart?.takesOver).toBe(from.name);
    await untilShown(gamma, ({ restart }) => restart?.state === "ready" && restart.takesOver === from.name);
    await expectUnharmed(to, "web");
  }
});

test("a voter whose journal comes from a backup is blank, and one that has only lost power is not", async () => {
  const [alpha, , gamma] = await threeHosts();
  await sojournJson(alpha, "protect", "web", "--on", "beta", "--failover", "--patience", "3");
  await untilShown(alpha, isReady);
  const afterStart = async (): Promise<unknown> => {
    await gamma.start();
    await gamma.stop();
    return withRecords(gamma, (guards) => guards.list());
  };
  await losePower(gamma);
  expect(await afterStart()).toMatchObject([{ isBlank: false }]);

  const [journal, backup] = [hostPaths(gamma.dataDir).metadata, join(cluster.folder, "backup")];
  cpSync(journal, backup, { recursive: true });
  await withRecords(gamma, async (guards) => guards.put({ ...(await guards.list())[0]!, promised: 2 }));
  rmSync(journal, { recursive: true });
  cpSync(backup, journal, { recursive: true });
  expect(await afterStart()).toMatchObject([{ promised: 1, isBlank: true }]);
});

test("an owner that hears of an election suspends its guest before its lease is over", async () => {
  const [alpha, beta, gamma] = await threeHosts();
  await sojournJson(alpha, "protect", "web", "--on", "beta", "--failover", "--patience", "3");
  await untilShown(alpha, isReady);
  // For alpha, this is an election that took place while its clock stood still.
  await gamma.stop();
  await withRecords(gamma, async (guards) => {
    const record = (await guards.list())[0]!;
    const won = { term: 2, generation: 3, since: 3, owner: beta.hostId, copies: [] };
    await guards.put({ ...record, promised: 2, claim: { ...record.claim, ...won } });
  });
  const leaseEndMs = suspendAtMs(alpha);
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
    cluster = await Cluster.start({
      names: ["alpha", "beta", "gamma"],
      place: (name) => ({ ip: "127.0.0.1", within: name === "alpha" ? [] : fast }),
    });
    const alpha = cluster.host("alpha");
    await createDomain(alpha, "web");
    await sojournJson(alpha, "protect", "web", "--failover", "--patience", "2");
    const namesBoth = ({ restart }: DomainDetail): boolean =>
      /beta.*gamma|gamma.*beta/.test(`${restart?.problem}`);
    await untilShown(alpha, namesBoth);
    expect((await alpha.call("status", {})).wants.map(({ says }) => says)).toContainEqual(
      expect.stringMatching(/failover of web has a problem: time runs \d+ % faster on .* than on alpha/),
    );
    // A fresh lease has 24 s if the clocks agree. A promise of 50 s ends 10 s earlier on a clock that is a quarter faster.
    // A late answer makes a clock look slower, so the first measurements may shorten the lease by less.
    await until("a fresh lease that is short", async () => {
      const before = suspendAtMs(alpha);
      await until("the next lease", () => suspendAtMs(alpha) > before);
      return suspendAtMs(alpha) - uptimeMs() < 18_000;
    });
    expect((await alpha.call("show", { domain: "web" })).state).toBe("running");
  },
);

test("a daemon renews its leases just before it ends", async () => {
  const [alpha] = await threeHosts();
  await sojournJson(alpha, "protect", "web", "--on", "beta", "--failover", "--patience", "10");
  await untilShown(alpha, isReady);
  const stoppedAtMs = uptimeMs();
  await alpha.stop();
  expect(suspendAtMs(alpha)).toBeGreaterThanOrEqual(stoppedAtMs + 120_000);
});

test("hosts without a guarded domain have no fuse, and store nothing of a guard", async () => {
  const [alpha] = await threeHosts();
  await sojournJson(alpha, "protect", "web", "--on", "beta");
  await sojournJson(alpha, "migrate", "web", "gamma");
  for (const host of cluster.hosts) {
    expect([fencingFolder(host.dataDir), join(host.dataDir, "leases")].filter(existsSync)).toEqual([]);
    await host.stop();
    const metadata = await LevelMetadata.open({ folder: hostPaths(host.dataDir).metadata });
    const stored = [...(await metadata.guards.list()), ...(await metadata.guards.invitations())];
    await metadata.close();
    expect(stored).toEqual([]);
    expect(readdirSync(host.dataDir).filter((name) => name.includes("seal"))).toEqual([]);
  }
});
