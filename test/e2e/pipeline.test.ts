/** Tests migrations, recovery points and restores between daemons, with cuts while their pipelines are busy. */

import { randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { formatReport } from "../../node/cli/migrate.ts";
import { busyImage, makeRound, untilBooted } from "../../testnet/bench/busy-guest.ts";
import { guestIsFilled } from "../../testnet/harness/guest.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { createDomain, expectUnharmed, FILL_BYTES, sha256, sojournJson, vbdPath } from "./hosts.ts";
import { qemuImg } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

const MIB = 1 << 20;

startTwoHosts({
  config: {
    migration: { reconnectDelayMs: { min: 10, max: 1000 } },
    ...(CAN_RUN_QEMU && { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } }),
  },
});

test("a migration goes on after a cut, keeps its limit, and reports that", async () => {
  await createDomain(alpha, "web", { workload: "idle" });
  const log = new FaultLog(alpha);
  await alpha.call("arm-fault", { point: "source-precopy", action: "throw:3" });
  const options = { bandwidthMaxBytesPerSecond: 3 * MIB };
  const report = await alpha.call("migrate", { domain: "web", to: "beta", options });
  await log.linkLost();
  await expectUnharmed(beta, "web");
  expect(report.diskBytesSent).toBeGreaterThan(FILL_BYTES);
  expect(report.totalMs).toBeGreaterThan((FILL_BYTES / options.bandwidthMaxBytesPerSecond) * 900);
  expect(formatReport(report)).toContain("limited by the");
  await beta.call("destroy", { domain: "web" });
});

test("a busy guest's disk and memory arrive, although each is cut among long messages", async () => {
  await alpha.call("create", {
    name: "busy",
    hypervisor: "wasm",
    memoryBytes: 48 * MIB,
    vbds: [{ name: "root", sizeBytes: 128 * MIB }],
    config: JSON.stringify({ workload: "web", fillBytes: 96 * MIB, touchedMemoryBytes: 32 * MIB }),
  });
  await guestIsFilled(alpha, { domain: "busy", onFigures: () => undefined });
  const log = new FaultLog(alpha);
  await alpha.call("arm-fault", { point: "source-precopy", action: "throw:42" });
  await alpha.call("arm-fault", { point: "memory-sending", action: "throw:12" });
  await alpha.call("migrate", { domain: "busy", to: "beta" });
  await Promise.all([log.fired("source-precopy"), log.fired("memory-sending"), log.linkLost()]);
  await expectUnharmed(beta, "busy");
  await beta.call("destroy", { domain: "busy" });
});

test("stalled memory holds up neither a cancel nor the daemon's exit", async () => {
  await createDomain(alpha, "db", { workload: "idle" });
  const log = new FaultLog(alpha);
  await alpha.call("arm-fault", { point: "memory-sending", action: "stall:600000:2" });
  const moving = alpha.call("migrate", { domain: "db", to: "beta" }).catch((error: unknown) => error);
  await log.fired("memory-sending");
  await alpha.call("cancel", { domain: "db" });
  expect(await moving).toBeInstanceOf(Error);
  await beta.restart();
  await expectUnharmed(alpha, "db");
  await alpha.call("destroy", { domain: "db" });
});

test.runIf(CAN_RUN_QEMU)("QEMU's memory survives a cancel and a cut within a long pass", async () => {
  const work = { hotBytes: 300 * MIB, bytesPerSecond: 0, changes: "page" } as const;
  const { image, memoryBytes } = await busyImage(cluster.folder, work);
  const vm = { name: "large", memoryBytes, config: "{}", vbds: [{ name: "root", image }] };
  const { domain } = await alpha.call("create", { ...vm, hypervisor: "qemu" });
  await untilBooted(join(alpha.runDir, domain, "console.log"));
  const cancelled = new FaultLog(alpha);
  // Long frames begin after 64 of QEMU's writes.
  await alpha.call("arm-fault", { point: "memory-sending", action: "stall:600000:70" });
  const moving = alpha.call("migrate", { domain, to: "beta" }).catch((error: unknown) => error);
  await cancelled.fired("memory-sending");
  await alpha.call("cancel", { domain });
  expect(await moving).toBeInstanceOf(Error);
  const cut = new FaultLog(alpha);
  await alpha.call("arm-fault", { point: "memory-sending", action: "throw:70" });
  await alpha.call("migrate", { domain, to: "beta" });
  await cut.linkLost();
  await makeRound(join(beta.runDir, domain, "console.log"));
  await beta.call("destroy", { domain });
});

test.runIf(CAN_RUN_QEMU && isInstalled("qemu-img"))("a base image travels in pieces", async () => {
  const [base, path] = [join(cluster.folder, "base.raw"), join(cluster.folder, "cloud.qcow2")];
  writeFileSync(base, randomBytes(4 * MIB).fill(0, 0, 512));
  await qemuImg("create", "-f", "qcow2", "-b", base, "-F", "raw", path);
  const vbds = [{ name: "root", path }];
  await alpha.call("create", {
    name: "cloud",
    hypervisor: "qemu",
    memoryBytes: 32 * MIB,
    config: "{}",
    vbds,
  });
  await alpha.call("migrate", { domain: "cloud", to: "beta" });
  await beta.call("destroy", { domain: "cloud" });
  await qemuImg("compare", "-F", "raw", await vbdPath(beta, "cloud"), base);
});

test("recovery points keep their undo logs, and a restore brings the older point back", async () => {
  const [domain, path] = ["files", join(cluster.folder, "files.img")];
  writeFileSync(path, Buffer.alloc(6 * MIB));
  await alpha.call("create", {
    name: domain,
    hypervisor: "wasm",
    memoryBytes: 4 * MIB,
    vbds: [{ name: "root", path }],
    config: "{}",
  });
  await alpha.call("destroy", { domain });
  const sendPoint = async (): Promise<{ name: string; digest: string }> => {
    writeFileSync(path, randomBytes(6 * MIB).fill(0, MIB, MIB + 20_000), { flag: "r+" });
    const after = Date.now();
    await alpha.call("protect", { domain, host: "beta", everyMs: 3_600_000, keep: 2 });
    const { name } = await until("the point", async () => {
      const point = (await alpha.call("points", { domain }))[0]?.point;
      return point !== undefined && Date.parse(point.at) >= after ? point : undefined;
    });
    return { name, digest: sha256(path) };
  };
  const older = await sendPoint();
  await sendPoint();
  await sojournJson(alpha, "restore", domain, "--point", older.name, "--yes");
  expect(sha256(await vbdPath(alpha, domain))).toBe(older.digest);
});
