/** Tests the migration of guests that write memory faster than the link carries it. */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, describe, expect, test } from "vitest";
import type { HopReport, MigrateOptions, MigrationSummary } from "../../node/contract/api.ts";
import { busyImage, saidByBusy, untilBooted, untilChecked } from "../../testnet/bench/busy-guest.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { mayCapThreads } from "../node/hypervisors/capped-threads.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { expectUnharmed, sojourn, vbdPath } from "./hosts.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

const MIB = 1 << 20;

startTwoHosts({
  env: { SOJOURN_LOG: "info" },
  config: {
    faults: true,
    migration: { bandwidthMaxBytesPerSecond: 2 * MIB },
    ...(CAN_RUN_QEMU && { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } }),
  },
});

let count = 0;
let name = "";
afterEach(async () => {
  await Promise.all([alpha.start(), beta.start()]);
  for (const host of [alpha, beta]) await host.call("destroy", { domain: name }).catch(() => undefined);
});

function migrate(options: MigrateOptions, seen: MigrationSummary[] = []): Promise<HopReport> {
  return alpha.call(
    "migrate",
    { domain: name, to: "beta", options },
    { onEvent: (event) => seen.push(event) },
  );
}

describe("the embedded guest", () => {
  async function create(config: object, memoryBytes = 8 * MIB): Promise<string> {
    name = `embedded-${++count}`;
    const settings = JSON.stringify({ workload: "idle", fillBytes: MIB / 4, ...config });
    const vbds = [{ name: "root", sizeBytes: MIB }];
    const { domain } = await alpha.call("create", {
      name,
      hypervisor: "wasm",
      memoryBytes,
      vbds,
      config: settings,
    });
    await expectUnharmed(alpha, name);
    return domain;
  }

  const BUSY = { memoryPagesPerSecond: 20_000, touchedMemoryBytes: 2 * MIB };

  test("an idle guest is not frozen while its first pass still waits for a slow link", async () => {
    await create({ touchedMemoryBytes: 6 * MIB });
    const faults = new FaultLog(alpha);
    const point = "source-freezing";
    await alpha.call("arm-fault", { point, action: "stall:600000" });
    const moved = migrate({});
    await faults.fired(point);
    const { migration } = await alpha.call("show", { domain: name });
    await alpha.call("arm-fault", { point, action: "release" });
    const report = await moved;
    expect(migration?.memoryBytes).toBeGreaterThan(4 * MIB);
    expect(report.slowed).toBeUndefined();
    await expectUnharmed(beta, name);
  });

  test("a busy guest is slowed, and arrives", async () => {
    await create({ ...BUSY, touchedMemoryBytes: 4 * MIB });
    const report = await migrate({});
    expect(report.slowed?.cpuShare).toBeLessThan(0.3);
    await expectUnharmed(beta, name);
  });

  test("a frozen guest runs on when its limit is over, and moves at the next attempt", async () => {
    const domain = await create({ touchedMemoryBytes: MIB });
    const point = "destination-before-prepared-persist";
    await beta.call("arm-fault", { point, action: "stall:600000" });
    const moved = migrate({ downtimeMaxMs: 1_000 });
    await until(
      "the limit is over",
      async () =>
        (await readFile(alpha.logPath, "utf8")).includes("not ready to run the VM after 900 ms") || undefined,
    );
    await until(
      "it runs on",
      async () => (await alpha.call("show", { domain })).state === "running" || undefined,
    );
    await beta.call("arm-fault", { point, action: "release" });
    expect(await moved).toMatchObject({ downtimeMaxMs: 1_000 });
    await expectUnharmed(beta, name);
  });

  test("`--if-busy restart` shuts a busy guest down, and boots it at the destination", async () => {
    await create(BUSY);
    const options = ["--max-downtime", "100ms", "--if-busy", "restart"];
    const { stdout, stderr, code } = await sojourn(alpha, "migrate", name, "beta", ...options);
    expect({ code, stderr }).toEqual({ code: 0, stderr: expect.stringContaining("shutting it down") });
    expect(stdout).toContain("shut down and booted again");
    expect(await beta.call("show", { domain: name })).toMatchObject({ state: "running", hostName: "beta" });
    const states = (await alpha.call("migrations", {}))
      .filter((row) => row.name === name)
      .map((row) => row.state);
    expect(states).toEqual(["completed", "failed"]);
    for (const { dataDir } of [alpha, beta])
      expect(await readFile(join(dataDir, "restarts.json"), "utf8")).toBe("[]\n");
  });

  test("`--if-busy restart` does not shut down a guest whose disk's file is deleted", async () => {
    await create(BUSY);
    await rm(await vbdPath(alpha, name));
    const { stderr } = await sojourn(
      alpha,
      "migrate",
      name,
      "beta",
      "--max-downtime",
      "100ms",
      "--if-busy",
      "restart",
    );
    expect(stderr).toContain("its guest uses a deleted file");
    await expectUnharmed(alpha, name);
  });

  test("a guest that was shut down for a restart boots again when its daemon returns", async () => {
    const domain = await create({});
    await alpha.call("stop", { domain });
    await alpha.kill9();
    const note = { role: "source", domain, peer: beta.hostId, generation: 1, atMs: Date.now() };
    await writeFile(join(alpha.dataDir, "restarts.json"), JSON.stringify([note]));
    await alpha.start();
    await until("it runs", async () =>
      (await alpha.call("show", { domain })).state === "running" ? true : undefined,
    );
  });
});

describe.skipIf(!CAN_RUN_QEMU)("a QEMU guest that writes four times as fast as the link", () => {
  let folder: string;
  let id = "";
  beforeAll(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-busy-"));
  });
  afterAll(() => rm(folder, { recursive: true, force: true }));

  const consoleOn = (host: ClusterHost): string => join(host.runDir, id, "console.log");

  async function create(): Promise<void> {
    name = `busy-${++count}`;
    const { image, memoryBytes } = await busyImage(folder, {
      hotBytes: 3 * MIB,
      bytesPerSecond: 8 * MIB,
      changes: "page",
    });
    const vbds = [{ name: "root", image }];
    ({ domain: id } = await alpha.call("create", {
      name,
      hypervisor: "qemu",
      memoryBytes,
      vbds,
      config: "{}",
    }));
    await untilBooted(consoleOn(alpha));
  }

  function isCapped(): boolean {
    const { pid } = JSON.parse(readFileSync(join(alpha.runDir, id, "process.json"), "utf8"));
    const cgroupsOf = (thread: string): string => {
      try {
        return readFileSync(`/proc/${pid}/task/${thread}/cgroup`, "utf8");
      } catch {
        // The thread has ended, which no vCPU's does.
        return "";
      }
    };
    return readdirSync(`/proc/${pid}/task`).some((thread) => cgroupsOf(thread).includes("sojourn-slowed"));
  }

  test("stays without being frozen if its pause would be too long, and `plan` then says what would happen", async () => {
    await create();
    const options = { downtimeMaxMs: 500, ifBusy: ["stay" as const] };
    await expect(migrate(options)).rejects.toMatchObject({
      code: "MIGRATION_FAILED",
      message: expect.stringMatching(/was not frozen.* --max-downtime allows 500 ms/),
      remedy: expect.stringMatching(/--max-downtime \ds.*--if-busy slow/),
    });
    const lines = (await readFile(alpha.logPath, "utf8")).split("\n");
    expect(lines.filter((line) => line.includes(id) && line.includes('"event":"STOP"'))).toEqual([]);
    await untilChecked(consoleOn(alpha));
    const busyBy = async (params: object) =>
      (await alpha.call("plan", { domain: name, ...params }))[0]?.forecast?.busy;
    expect(await busyBy(options)).toMatchObject({ outcome: "stays", slowedMs: 0, limitMs: 500 });
    expect(await busyBy({ ifBusy: ["stay"] })).toMatchObject({ outcome: "long-pause" });
    expect((await sojourn(alpha, "plan", name)).stdout).toMatch(/slowed for about [\d.]+ s; pause \d+ ms/);
  });

  test.skipIf(!mayCapThreads())(
    "is slowed, is not left slowed by a daemon that is killed, and arrives",
    async () => {
      await create();
      const first = migrate({}).catch(() => undefined);
      await until("it is capped", async () => isCapped() || undefined);
      await alpha.kill9();
      await first;
      await until("its cap is lifted without a daemon", async () => !isCapped() || undefined);
      await alpha.start();
      await until(
        "its note is gone",
        async () => !existsSync(join(alpha.runDir, id, "cpu-cap.json")) || undefined,
      );
      await until(
        "beta is alive",
        async () => (await alpha.call("members", {})).every(({ state }) => state === "alive") || undefined,
      );

      const seen: MigrationSummary[] = [];
      const report = await migrate({}, seen);
      expect(report.slowed?.cpuShare).toBeLessThan(0.3);
      const passes = seen.flatMap(({ memoryPass }) => memoryPass ?? []);
      expect(passes.some(({ pauseMs, leftBytes }) => pauseMs > 1_000 && leftBytes > 2 * MIB)).toBe(true);
      expect(passes.some(({ cpuShare }) => cpuShare !== undefined)).toBe(true);
      await untilChecked(consoleOn(beta));
      expect((await saidByBusy(consoleOn(beta))).boots).toBe(0);
    },
  );
});
