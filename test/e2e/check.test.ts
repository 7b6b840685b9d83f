/** Tests `sojourn check` with real daemons: beside writing guests and migrations, and with damage. */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { CheckReport } from "../../node/contract/api.ts";
import { NbdClient } from "../../storage/nbd/client.ts";
import { Cluster, type ClusterHost, type ClusterOptions } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { flipBit } from "../rot.ts";
import { lackFor } from "../small-disk.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson, vbdPath } from "./hosts.ts";
import { LACK, startStage, Vm } from "./libvirt-disk-stage.ts";
import { makeImage } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

const PATIENCE_MS = 600_000;
const domain = "vm";

async function start(options: ClusterOptions): Promise<Cluster> {
  const cluster = await Cluster.start(options);
  onTestFinished(() => cluster.stop());
  return cluster;
}

async function protect(owner: ClusterHost, { name }: ClusterHost, everyMs = 3_600_000): Promise<void> {
  await owner.call("protect", { domain, host: name, everyMs, keep: 2 });
  await until("a point", async () => (await owner.call("points", { domain }))[0]?.point);
}

/** Waits for a check that compares every copy with the VM. No check on the way may find anything. */
async function expectSound(host: ClusterHost): Promise<void> {
  await expect
    .poll(
      async () => {
        const { ok, copies } = await host.call("check", { domain });
        expect.soft(copies.flatMap(({ findings }) => findings)).toEqual([]);
        const compared = copies.filter(({ kind }) => kind === "replica" || kind === "old-copy");
        return (ok && compared.length > 0 && compared.every(({ comparedBytes }) => comparedBytes)) || copies;
      },
      { timeout: 40_000, interval: 500 },
    )
    .toBe(true);
}

async function expectDoubtNamed(host: ClusterHost, ...words: string[]): Promise<void> {
  const { code, stdout, stderr } = await sojourn(host, ...words);
  expect([words[0], code, stdout + stderr]).toEqual([
    words[0],
    0,
    expect.stringContaining("found a conflict"),
  ]);
}

async function moveBesideChecks(from: ClusterHost, to: ClusterHost): Promise<void> {
  await until(`${to.name} knows the VM`, async () => (await to.call("list", {})).length > 0);
  let isOver = false;
  const moved = from.call("migrate", { domain, to: to.name }).finally(() => (isOver = true));
  while (!isOver)
    expect((await to.call("check", { domain })).copies.flatMap(({ findings }) => findings)).toEqual([]);
  await moved;
  await expectSound(from);
}

test(
  "damage in a replica is mended, and a conflict is named and put back",
  async () => {
    const cluster = await start({ names: ["alpha", "beta", "gamma"], http: "127.0.0.1:0" });
    const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
    const { id } = await createDomain(alpha, domain, { workload: "idle" });
    await protect(alpha, beta);
    await expectSound(gamma);
    const { url } = await sojournJson<{ url: string }>(gamma, "ui");
    const { token } = await sojournJson<{ token: string }>(
      gamma,
      "token",
      "create",
      "ops",
      "--role",
      "operate",
    );
    const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
    const route = new URL(`/api/v1/domains/${domain}/checks`, url);
    expect(await (await fetch(route, { method: "POST", headers, body: "{}" })).json()).toMatchObject({
      ok: true,
    });
    expect(await (await fetch(route, { headers })).text()).toContain('"verdict":"sound"');

    flipBit(join(beta.dataDir, "vbds", id, "root.raw"), 5 << 20);
    expect(await sojourn(gamma, "check", domain)).toMatchObject({
      code: 0,
      stdout: expect.stringContaining("is mended (4KiB of root, at byte 5242880)"),
    });
    expect(await alpha.call("checks", { domain })).toContainEqual(
      expect.objectContaining({ hostName: "beta", verdict: "mended", unknownBytes: 0 }),
    );
    expect((await sojourn(beta, "purge", domain)).stdout).toContain("kept-blocks");

    flipBit(await vbdPath(alpha, domain), 6 << 20);
    expect(await sojourn(beta, "check", domain)).toMatchObject({
      code: 1,
      stdout: expect.stringContaining("`sojourn check vm --put-back`"),
    });
    const [backup, file] = [join(cluster.folder, "backup"), join(cluster.folder, "vm.sojourn")];
    await expectDoubtNamed(alpha, "backup", domain, "--to", backup);
    await expectDoubtNamed(beta, "backup", domain, "--to", `${backup}-of-replica`);
    await expectDoubtNamed(alpha, "export", domain, file);
    await expectDoubtNamed(alpha, "plan", domain);
    await expectDoubtNamed(alpha, "protect", domain, "--on", "beta", "--every", "1h", "--keep", "2");
    await expectDoubtNamed(alpha, "restore", domain, "--from", backup, "--as", "of-backup");
    const [{ name: point } = { name: "" }] = (await alpha.call("points", { domain })).flatMap(
      (row) => row.point ?? [],
    );
    await expectDoubtNamed(alpha, "restore", domain, "--point", point, "--on", "beta", "--as", "of-point");
    expect(await gamma.call("differences", { domain, to: "beta" })).toMatchObject([
      { text: expect.stringContaining("found a conflict"), isFatal: false },
    ]);
    await refusal(alpha, ["check", domain, "--put-back"], "DOMAIN_STATE");
    await refusal(beta, ["check", domain, "--accept"], "COMMANDS_NOT_TAKEN");
    await sojournJson(alpha, "stop", domain);
    expect(await sojournJson(alpha, "check", domain, "--put-back")).toMatchObject({ resolvedBytes: 4096 });
    await expectSound(alpha);
    await sojournJson(alpha, "start", domain);
    // The next owner may not know a point that ends during the migration. It compares the one after.
    await protect(alpha, beta, 10_000);
    await moveBesideChecks(alpha, gamma);
    await expectUnharmed(gamma, domain);

    flipBit(join(alpha.dataDir, "vbds", id, "root.raw"), 20 << 20);
    expect((await sojournJson<CheckReport>(beta, "check", domain)).copies[0]).toMatchObject({
      kind: "old-copy",
      verdict: "mended",
    });
    await moveBesideChecks(gamma, alpha);

    // This comes last, because the guest fills its disk anew at each boot.
    flipBit(await vbdPath(alpha, domain), 7 << 20);
    await expect
      .poll(async () => (await alpha.call("check", { domain })).ok, { timeout: 40_000 })
      .toBe(false);
    await alpha.call("allow", { host: "gamma" });
    await expectDoubtNamed(gamma, "drain", "alpha", "--to", "gamma");
    const doubt = { text: expect.stringContaining("found a conflict"), isFatal: false };
    // The new owner learns of the doubt a moment after the handover.
    await expect.poll(() => gamma.call("differences", { domain, to: "alpha" })).toContainEqual(doubt);
    await expectDoubtNamed(gamma, "undrain", "alpha", "--back");
    await expect.poll(() => alpha.call("differences", { domain, to: "gamma" })).toContainEqual(doubt);
    await sojournJson(alpha, "stop", domain);
    await expectDoubtNamed(alpha, "start", domain);
  },
  PATIENCE_MS,
);

test.skipIf(!CAN_RUN_QEMU || !isInstalled("qemu-img"))(
  "a QEMU guest whose qcow2 image grows raises no alarm, also across migrations and a killed daemon",
  async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-check-"));
    onTestFinished(() => rm(folder, { recursive: true, force: true }));
    const image = join(folder, "vm.qcow2");
    await makeImage(image);
    const config = { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" }, check: { everyMs: "10s" } };
    const cluster = await start({ names: ["alpha", "beta"], config });
    const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    await sojournJson(
      alpha,
      "create",
      domain,
      "--hypervisor",
      "qemu",
      "--memory",
      "32MiB",
      "--disk",
      `root=${image}`,
    );
    await moveBesideChecks(alpha, beta);
    await protect(beta, alpha, 10_000);
    for (let round = 0; round < 20; round++) await expectSound(alpha);
    await beta.kill9();
    await beta.start();
    await cluster.formed();
    await expectSound(alpha);
    await moveBesideChecks(beta, alpha);
    const asked = new Date().toISOString();
    await until("a scheduled check", async () =>
      (await beta.call("checks", {})).find(
        ({ checkedAt = "", verdict }) => checkedAt > asked && verdict === "sound",
      ),
    );
  },
  PATIENCE_MS,
);

test.skipIf(lackFor("ext4") !== undefined)(
  "a trimmed device raises no alarm: as the live disk, as an old copy and as a replica",
  async () => {
    const cluster = await start({ names: ["alpha", "beta"] });
    const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    const file = join(cluster.folder, "volume");
    await writeFile(file, randomBytes(16 << 20));
    const path = execFileSync("losetup", ["--find", "--show", file], { encoding: "utf8" }).trim();
    onTestFinished(() => void execFileSync("losetup", ["--detach", path]));
    const config = JSON.stringify({ imageVbds: ["root"], imageOpsPerSecond: 0 });
    await alpha.call("create", {
      name: domain,
      hypervisor: "wasm",
      memoryBytes: 32 << 20,
      vbds: [{ name: "root", path }],
      config,
    });
    const trim = async (host: ClusterHost, offset: number): Promise<void> => {
      const { vbdFiles } = await host.call("show", { domain });
      const exportName = new URL(vbdFiles![0]!.uri!).pathname.slice(1).replace(/-read$/, "");
      const client = await NbdClient.connect({ unixPath: hostPaths(host.dataDir).nbdSocket }, { exportName });
      await client.trim(offset + 512, 1 << 20);
      await client.disconnect();
    };
    await trim(alpha, 1 << 20);
    await moveBesideChecks(alpha, beta);
    await trim(beta, 4 << 20);
    await protect(beta, alpha);
    await expectSound(alpha);
    await trim(beta, 8 << 20);
    await moveBesideChecks(beta, alpha);
    await trim(alpha, 12 << 20);
    await expectSound(alpha);
  },
  PATIENCE_MS,
);

test.skipIf(LACK !== undefined)(
  "a libvirt guest that writes and trims raises no alarm, and a write behind its back is a conflict",
  async () => {
    const stage = await startStage();
    onTestFinished(() => stage.stop());
    const { alpha, beta } = stage;
    const driver = "discard='unmap'";
    const vm = new Vm(stage, domain, [
      { name: "vda", format: "qcow2", driver, hasBase: true },
      { name: "vdb", format: "raw", driver },
    ]);
    await vm.start();
    await vm.io("write -P 7 2M 1M", "flush");
    await vm.register();
    await protect(alpha, beta);
    await vm.write();
    await vm.io("discard 2M 256k", "write -z -u 2304k 256k", "flush");
    await expectSound(beta);

    await vm.run(
      "sh",
      "-c",
      `echo x | dd of=${vm.firstPathOf(vm.disks[1]!)} bs=4k seek=900 conv=notrunc status=none`,
    );
    const { copies } = await beta.call("check", { domain });
    expect(copies.flatMap(({ findings }) => findings)).toMatchObject([
      { kind: "conflict", disk: "vdb", bytes: 4096 },
    ]);
    await vm.untilRestored();
    await vm.sojourn("check", domain, "--accept");
    await moveBesideChecks(alpha, beta);
    vm.host = beta;
    await vm.write();
    await expectSound(alpha);
    await vm.expectWrites();
  },
  PATIENCE_MS,
);
