/**
 * Updates a live cluster of the last release host by host, so mixed clusters replicate, migrate and vote. The guest of
 * `shop` has failover, and runs from the first test to the last. `web` loses its host meanwhile. Each test continues
 * from the state in which the previous one ended.
 */

import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { DomainDetail } from "../../node/contract/api.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { readSaved } from "../../node/fencing/orders.ts";
import { uptimeMs } from "../../node/system/uptime.ts";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { type Build, sojournJson as jsonOfBuild } from "../../testnet/harness/executable.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import { createDomain, expectUnharmed, sha256, sojournJson, vbdPath } from "./hosts.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

type Written = { point: string; since?: string; readBytes: number };

describe.skipIf(whyMissing("46c5462d"))("a cluster of 0.6.0 that is updated host by host", () => {
  let released: Build;
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let gamma: ClusterHost;
  /** The VM `db` writes only when a test lets it, so that the contents of each recovery point are known. */
  let db: string;
  let shop: string;
  let firstUpgradeAtMs: number;
  let guests: WasmHypervisor;
  let first: { backup: Written; hash: string };

  const inFolder = (...names: string[]): string => join(cluster.folder, ...names);
  const typeReleased = (host: ClusterHost, ...args: string[]): Promise<unknown> =>
    jsonOfBuild([...args, "--address", host.socketPath], { build: released });

  beforeAll(async () => {
    released = await releasedProgram("46c5462d");
    const config = { http: { listen: "none" }, restart: { afterBootMs: 0 } };
    cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], build: released, config });
    [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
    await createDomain(alpha, "web", { fillBytes: 1 << 20 });
    await typeReleased(
      alpha,
      "protect",
      "web",
      "--on",
      "beta",
      "--every",
      "10s",
      "--failover",
      "--witness",
      "gamma",
    );

    ({ id: shop } = await createDomain(gamma, "shop", { fillBytes: 1 << 20 }));
    const failover = "--on beta --every 10s --failover --witness alpha --patience 3";
    await typeReleased(gamma, "protect", "shop", ...failover.split(" "));
    await untilShown(gamma, isReady, "shop");

    guests = new WasmHypervisor({ runDir: gamma.runDir });
    ({ id: db } = await createDomain(gamma, "db"));
    await guests.suspend(db);
    await typeReleased(gamma, "export", "db", inFolder("db.sojourn"));
    await typeReleased(gamma, "protect", "db", "--on", "beta", "--every", "10s", "--keep", "30");
    await untilPoint(gamma, "db", "beta");
    const backup = (await typeReleased(beta, "backup", "db", "--to", inFolder("backup"))) as Written;
    first = { backup, hash: sha256(await vbdPath(gamma, "db")) };
    await writeSome();
    await untilPoint(gamma, "db", "beta");
  });
  afterAll(() => cluster?.stop());

  /** Waits until `to` has a recovery point that is taken after this call. */
  async function untilPoint(owner: ClusterHost, domain: string, to: string): Promise<void> {
    const nowMs = Date.now();
    await until(`a new point of ${domain} on ${to}`, async () => {
      const point = (await owner.call("points", { domain })).find(({ hostName }) => hostName === to)?.point;
      return point !== undefined && Date.parse(point.at) > nowMs ? true : undefined;
    });
  }

  /** Lets `db` write a little. Returns the hash of its disk afterwards. */
  async function writeSome(): Promise<string> {
    const writes = async (): Promise<number> => (await guests.inspect(db)).writes as number;
    const before = await writes();
    await guests.resume(db);
    await until("the guest writes", async () => ((await writes()) > before + 20 ? true : undefined));
    await guests.suspend(db);
    return sha256(await vbdPath(gamma, "db"));
  }

  function untilShown(
    host: ClusterHost,
    holds: (seen: DomainDetail) => boolean,
    domain = "web",
  ): Promise<DomainDetail> {
    const look = async (): Promise<DomainDetail | undefined> => {
      const seen = await host.call("show", { domain }).catch(() => undefined);
      return seen !== undefined && holds(seen) ? seen : undefined;
    };
    return until(`${domain} on ${host.name} as ${holds}`, look, { timeoutMs: 90_000 });
  }

  const isReady = ({ restart }: DomainDetail): boolean =>
    restart?.state === "ready" && restart.voters.every(({ answers }) => answers);

  /** Waits until the host has renewed its lease with a request that it sent after this call. */
  async function untilRenewed(host: ClusterHost, leaseMs: number): Promise<void> {
    const earlierUntilMs = uptimeMs() + leaseMs;
    await until(`${host.name} renews its lease`, () => {
      const [deadline] = Object.values(readSaved(fencingFolder(host.dataDir)).order.wicks);
      return deadline !== undefined && deadline.suspendAtMs > earlierUntilMs ? true : undefined;
    });
  }

  /** Moves `shop` from gamma to beta and back. Neither move may compare the disks, or end the failover. */
  async function expectWayBack(): Promise<void> {
    for (const [from, to] of [
      [gamma, beta],
      [beta, gamma],
    ] as const) {
      await untilShown(from, isReady, "shop");
      expect(await from.call("migrate", { domain: "shop", to: to.name })).toMatchObject({ rung: "bitmaps" });
      await expectUnharmed(to, "shop");
    }
    await untilShown(gamma, isReady, "shop");
  }

  async function upgrade(host: ClusterHost): Promise<void> {
    await host.stop();
    host.install("sources");
    await host.start();
    await cluster.formed();
  }

  test("an upgraded host keeps its older points, gets new ones from a released host, and continues a backup folder", async () => {
    firstUpgradeAtMs = performance.now();
    await upgrade(beta);
    const hash = await writeSome();
    await untilPoint(gamma, "db", "beta");
    expect(sha256(await vbdPath(beta, "db"))).toBe(hash);

    await sojournJson(beta, "backup", "db", "--point", first.backup.point, "--to", inFolder("older"));
    expect(sha256(inFolder("older", "root.raw"))).toBe(first.hash);

    expect(sha256(inFolder("backup", "root.raw"))).toBe(first.hash);
    await sojournJson(beta, "restore", "db", "--from", inFolder("backup"), "--as", "db-old");
    expect(sha256(await vbdPath(beta, "db-old"))).toBe(first.hash);
    await beta.call("purge", { domain: "db-old", onlyCopy: true });
    const next = await sojournJson<Written>(beta, "backup", "db", "--to", inFolder("backup"));
    expect(next.since).toBe(first.backup.point);
    expect(JSON.stringify(next)).not.toContain("had no checksums yet");
    expect(JSON.stringify(next)).not.toContain("differed from the VM");
    const later = await sojournJson<Written>(beta, "backup", "db", "--to", inFolder("backup"));
    expect(later.readBytes).toBeLessThan(first.backup.readBytes / 2);
    expect(sha256(inFolder("backup", "root.raw"))).toBe(hash);
  });

  test("a VM with failover moves to an upgraded host and back by its bitmaps", expectWayBack);

  test("the vote of an upgraded host gives a released host its lease", async () => {
    await untilShown(alpha, isReady);
    await gamma.stop();
    await untilRenewed(alpha, 12_000);
    await gamma.start();
    await cluster.formed();
    await expectUnharmed(alpha, "web");
  });

  test("an upgraded host takes over from a lost released one, with a released host's vote", async () => {
    await untilShown(alpha, isReady);
    await alpha.kill9();
    for (const pid of processesOf(alpha.dataDir)) killQuietly(pid);
    await removeFuse(fencingFolder(alpha.dataDir));
    await untilShown(beta, ({ hostName, state }) => hostName === "beta" && state === "running");
    await expectUnharmed(beta, "web");

    // The records in alpha's folder still say that it owns the VM.
    await upgrade(alpha);
    await untilShown(alpha, ({ hostName }) => hostName === "beta");
    const { restart } = await untilShown(beta, isReady);
    expect(restart?.takesOver).toBe("alpha");
    expect(processesOf(alpha.runDir)).toEqual([]);
  });

  test("an upgraded host imports the export, and a released host then sends it the rest", async () => {
    expect(await sojournJson(alpha, "import", inFolder("db.sojourn"))).toMatchObject({ isWhole: true });
    expect(sha256(await vbdPath(alpha, "db"))).toBe(first.hash);
    const hash = await writeSome();
    await typeReleased(gamma, "protect", "db", "--on", "alpha", "--every", "1h");
    await until(
      "alpha's replica is up to date",
      async () => sha256(await vbdPath(alpha, "db")) === hash || undefined,
    );
  });

  test("an upgraded host replicates to a released one, which takes the VM with only the changes", async () => {
    await sojournJson(beta, "protect", "web", "--on", "gamma", "--every", "10s");
    await untilPoint(beta, "web", "gamma");
    await untilPoint(beta, "web", "gamma");
    await sojournJson(beta, "protect", "web", "--failover", "--patience", "3");
    expect(await beta.call("migrate", { domain: "web", to: "gamma" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(gamma, "web");
  });

  test("the way back is still by bitmaps when only one host is left to upgrade", expectWayBack);

  test("a VM with failover runs on while its host is upgraded, and that host's replication goes on", async () => {
    const { generation } = await untilShown(gamma, isReady);
    const running = processesOf(gamma.runDir);
    expect(running).toHaveLength(3);
    await upgrade(gamma);
    await untilRenewed(gamma, 36_000);
    expect(await untilShown(gamma, isReady)).toMatchObject({ generation, state: "running" });
    expect(processesOf(gamma.runDir)).toEqual(running);
    await expectUnharmed(gamma, "web");

    const hash = await writeSome();
    await untilPoint(gamma, "db", "beta");
    expect(sha256(await vbdPath(beta, "db"))).toBe(hash);
  });

  test("after the last upgrade the way back is by bitmaps, and the guest has never been restarted", async () => {
    await expectWayBack();
    const { problems, certificates } = await gamma.call("custody", { domain: "shop" });
    expect([problems, certificates.map(({ votedBy }) => votedBy)]).toEqual([[], Array(6).fill(undefined)]);
    const figures = await new WasmHypervisor({ runDir: gamma.runDir }).inspect(shop);
    expect(figures.uptimeMs).toBeGreaterThan(performance.now() - firstUpgradeAtMs);
  });
});
