/**
 * Tests the upgrade of a cluster from the last release, one host after the other, while its domains run and
 * migrate. Each test continues from the state in which the previous one ended.
 */

import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { DAY_MS } from "../../protocol/backup-schedule.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { type Build, sojournJson } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import {
  bootSector,
  HAS_ASSEMBLER,
  QEMU_EXECUTABLE,
  SECTOR_GUEST_MEMORY_BYTES,
  saidBy,
} from "../node/hypervisors/qemu/sector-guest.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

const VM_BYTES = 4 << 20;
const NO_QEMU = QEMU_EXECUTABLE === undefined || !HAS_ASSEMBLER;

describe.skipIf(whyMissing("46c5462d"))("when 0.6.0 is upgraded", () => {
  let released: Build;
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let folder: string;
  let vm = "";

  beforeAll(async () => {
    released = await releasedProgram("46c5462d");
    folder = await mkdtemp(join(tmpdir(), "sj-released-"));
    cluster = await Cluster.start({
      names: ["alpha", "beta"],
      build: released,
      config: {
        // Use patient timings, so that no test fails only because a busy machine makes a host look dead.
        membership: { timings: "wan" },
        ...(NO_QEMU ? {} : { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } }),
      },
    });
    alpha = cluster.host("alpha");
    beta = cluster.host("beta");
    for (const name of ["home", "visitor", "cut"]) await createDomain(alpha, name);
    await alpha.call("migrate", { domain: "visitor", to: "beta" });
    if (NO_QEMU) return;
    vm = await createMachine("vm");
  });
  afterAll(async () => {
    await cluster?.stop();
    if (folder !== undefined) await rm(folder, { recursive: true, force: true });
  });

  async function createMachine(name: string, config = {}): Promise<string> {
    const image = Buffer.alloc(VM_BYTES);
    (await bootSector()).copy(image);
    await writeFile(join(folder, "image"), image);
    const { domain } = await alpha.call("create", {
      name,
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      config: JSON.stringify(config),
      vbds: [{ name: "root", image: join(folder, "image") }],
    });
    return domain;
  }

  /** Waits until the guest has checked its disk and memory twice more without finding an error. */
  async function machineWorks(host: ClusterHost, id = vm): Promise<void> {
    const log = join(host.runDir, id, "console.log");
    const { rounds } = await saidBy(log);
    await until(`a machine works on ${host.name}`, async () =>
      (await saidBy(log)).rounds >= rounds + 2 ? true : undefined,
    );
    expect(await saidBy(log)).toMatchObject({ faults: 0 });
  }

  async function runsOn(host: ClusterHost, domain: string): Promise<void> {
    await until(`${domain} runs on ${host.name}, and no migration of it is left`, async () => {
      const rows = await Promise.all(cluster.hosts.map((each) => each.call("list", {})));
      const own = rows.flat().filter(({ name }) => name === domain);
      const isThere = own.every(
        ({ hostName, state, migration }) =>
          hostName === host.name && state === "running" && migration === undefined,
      );
      return isThere ? true : undefined;
    });
  }

  async function upgrade(host: ClusterHost): Promise<void> {
    await host.stop();
    host.install("sources");
    await host.start();
    await cluster.formed();
  }

  test("the first host is upgraded during a migration: its domains run on, and the migration completes", async () => {
    await alpha.call("arm-fault", { point: "source-after-handover-persist", action: "kill" });
    await expect(alpha.call("migrate", { domain: "cut", to: "beta" })).rejects.toThrow();
    await alpha.exited();
    await upgrade(alpha);
    await runsOn(beta, "cut");
    await expectUnharmed(beta, "cut");
    await expectUnharmed(alpha, "home");
  });

  test("the released commands work with an upgraded host, and with each other's hosts", async () => {
    const ask = (...args: string[]) =>
      sojournJson([...args, "--address", alpha.socketPath], { build: released });
    expect(await ask("list")).toEqual(
      expect.arrayContaining(["cut", "home", "visitor"].map((name) => expect.objectContaining({ name }))),
    );
    expect(await ask("show", "home")).toMatchObject({ state: "running", generation: 1 });
    expect(await ask("hosts")).toMatchObject([{ hostName: "alpha" }, { hostName: "beta" }]);
    expect(await ask("verify", "home")).toMatchObject({ ok: true });
  });

  test("a released host takes the commands that it knows, and the user learns that it needs an update for others", async () => {
    await beta.call("allow", { host: "alpha" });
    await expect(alpha.call("label", { domain: "visitor", group: "a" })).rejects.toMatchObject({
      code: "COMMAND_TOO_NEW",
      remedy: "update Sojourn on beta; or run this on beta",
    });
    expect(await alpha.call("drained", { host: "beta" })).toEqual([]);
    await beta.call("disallow", { host: "alpha" });
  });

  test("a released and an upgraded host migrate domains to each other, and use each other's copies", async () => {
    // The copy on alpha was written by the released version. The present version must be able to use it.
    expect(await beta.call("migrate", { domain: "visitor", to: "alpha" })).toMatchObject({
      rung: "bitmaps",
    });
    await expectUnharmed(alpha, "visitor");
    expect(await alpha.call("migrate", { domain: "home", to: "beta" })).toMatchObject({
      rung: "allocated",
    });
    await expectUnharmed(beta, "home");
    expect(await beta.call("migrate", { domain: "home", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(alpha, "home");
    expect(await alpha.call("migrate", { domain: "home", to: "beta" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(beta, "home");
  });

  test.skipIf(NO_QEMU)("a released and an upgraded host migrate a QEMU domain to each other", async () => {
    await machineWorks(alpha);
    expect(await alpha.call("migrate", { domain: "vm", to: "beta" })).toMatchObject({ rung: "allocated" });
    await machineWorks(beta);
    expect(await beta.call("migrate", { domain: "vm", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await machineWorks(alpha);
  });

  test("a guest with more memory than a released host's page cache moves there and back over a slow link", async () => {
    const config = JSON.stringify({ workload: "web", fillBytes: 1 << 20, touchedMemoryBytes: 2 << 20 });
    const vbds = [{ name: "root", sizeBytes: 16 << 20 }];
    await alpha.call("create", {
      name: "large",
      hypervisor: "wasm",
      memoryBytes: 300 << 20,
      vbds,
      config,
    });
    const options = { bandwidthMaxBytesPerSecond: 8 << 20 };
    await alpha.call("migrate", { domain: "large", to: "beta", options });
    await beta.call("migrate", { domain: "large", to: "alpha", options });
    await expectUnharmed(alpha, "large");
    await alpha.call("destroy", { domain: "large" });
  });

  test("labels and rules hold between a released and an upgraded host, and each checks the other's copy", async () => {
    await beta.call("label", { domain: "home", labels: { tier: "front" }, requires: { site: "a" } });
    await expect(beta.call("migrate", { domain: "home", to: "alpha" })).rejects.toThrow("site=a");
    for (const host of [alpha, beta]) await host.call("label-host", { labels: { site: "a" } });
    for (const [from, to] of [
      [beta, alpha],
      [alpha, beta],
    ] as const) {
      await until(`${from.name} hears the label`, async () => {
        const [row] = await from.call("plan", { domain: "home" });
        return row?.refusal === undefined || undefined;
      });
      await from.call("migrate", { domain: "home", to: to.name });
      expect(await to.call("show", { domain: "home" })).toMatchObject({
        labels: { tier: "front" },
        requires: { site: "a" },
      });
      await until(`the copy on ${from.name} is compared with the VM`, async () => {
        const { copies } = await to.call("check", { domain: "home" });
        expect(copies.flatMap(({ findings }) => findings)).toEqual([]);
        return copies.find(({ kind, comparedBytes }) => kind === "old-copy" && comparedBytes);
      });
    }
  });

  test("a move to a released host says that the VM's backups pause there", async () => {
    const backups = join(folder, "backups");
    const at = new Date(Date.now() + 12 * 3_600_000).toTimeString().slice(0, 5);
    const move = { domain: "visitor", to: "beta" };
    expect(await alpha.call("differences", move)).toEqual([]);
    await alpha.call("allow-folder", { folder: backups });
    await alpha.call("schedule-backup", { domain: "visitor", folder: backups, everyMs: DAY_MS, at });
    expect(await alpha.call("differences", move)).toEqual([
      { text: "it makes no scheduled backups until it is updated to Sojourn 0.7.0", isFatal: false },
    ]);
    await alpha.call("migrate", move);
    // The released host signs a later record, which lacks the schedule.
    await beta.call("label", { domain: "visitor", labels: { tier: "back" } });
    await beta.call("migrate", { domain: "visitor", to: "alpha" });
    await expect
      .poll(() => alpha.call("show", { domain: "visitor" }))
      .toMatchObject({ labels: { tier: "back" }, backupSchedule: { folder: backups, at } });
  });

  test("the last host is upgraded while a domain arrives there, and the domain runs", async () => {
    await beta.call("arm-fault", { point: "destination-owner-persisted", action: "kill" });
    const arrival = alpha.call("migrate", { domain: "visitor", to: "beta" });
    arrival.catch(() => undefined);
    await beta.exited();
    await upgrade(beta);
    await runsOn(beta, "visitor");
    await expect.poll(() => beta.call("show", { domain: "visitor" })).toHaveProperty("backupSchedule");
    for (const domain of ["visitor", "home", "cut"]) await expectUnharmed(beta, domain);
    expect(await beta.call("migrate", { domain: "cut", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(alpha, "cut");
  });

  test("an upgraded host can go back to the released version", async () => {
    await alpha.call("invite", {});
    await alpha.stop();
    alpha.install(released);
    await alpha.start();
    await cluster.formed();
    await expectUnharmed(alpha, "cut");
    expect(await alpha.call("migrate", { domain: "cut", to: "beta" })).toMatchObject({ rung: "bitmaps" });
    await expectUnharmed(beta, "cut");
  });
});
