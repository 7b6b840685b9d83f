/**
 * Tests, with real daemons and QEMUs, two VMs whose disks lie on one chain of base images. The guests boot from the lowest
 * one. Each test continues from the state in which the previous one ended.
 */

import { randomBytes } from "node:crypto";
import {
  appendFileSync,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  statSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import { backingOf } from "../../node/hypervisors/backing-chain.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { layersAt, sha256Of } from "../node/data/layers/layer-host.ts";
import { bootSector, QEMU_EXECUTABLE, saidBy } from "../node/hypervisors/qemu/sector-guest.ts";
import { refusal, sojourn, sojournJson } from "./hosts.ts";
import { DISK_BYTES, expectClean, qemuImg } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

const BASE_BYTES = 12 << 20;

describe.skipIf(!CAN_RUN_QEMU || !isInstalled("qemu-img"))("QEMU VMs on shared base images", () => {
  let folder: string;
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let baseSha256: string;
  const ids: Record<string, string> = {};

  beforeAll(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-layers-"));
    // The guest writes from 64 KiB on, to clusters that it expects to be empty. So only the end of its disk has other data.
    writeFileSync(file("base.raw"), await bootSector({ grows: true }));
    truncateSync(file("base.raw"), DISK_BYTES);
    appendFileSync(file("base.raw"), randomBytes(BASE_BYTES));
    await qemuImg("convert", "-f", "raw", "-O", "qcow2", file("base.raw"), file("base.img"));
    baseSha256 = sha256Of(file("base.img"));
    await qemuImg("create", "-f", "qcow2", "-b", file("base.img"), "-F", "qcow2", file("box.img"));
    for (const name of ["one", "two"])
      await qemuImg("create", "-f", "qcow2", "-b", "box.img", "-F", "qcow2", file(name));
    const config = { qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } };
    cluster = await Cluster.start({ names: ["alpha", "beta"], config, links: "data" });
    [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  });

  afterAll(async () => {
    await cluster?.stop();
    await rm(folder, { recursive: true, force: true });
  });

  const file = (name: string): string => join(folder, name);
  const onBeta = (name: string): string => join(beta.dataDir, "vbds", ids[name]!);
  const migrate = (domain: string, from: ClusterHost, to: ClusterHost): Promise<HopReport> =>
    from.call("migrate", { domain, to: to.name });

  /** Waits until the guest uses its file directly, and has made some more rounds without an error. */
  async function works(domain: string, host: ClusterHost): Promise<void> {
    await until(`${domain} is native on ${host.name}`, async () => {
      const { vbdFiles } = await host.call("show", { domain });
      return vbdFiles?.[0]?.attachment === "qmp, native" ? true : undefined;
    });
    const log = join(host.runDir, ids[domain]!, "console.log");
    const { rounds } = await saidBy(log);
    await until(`${domain} works`, async () => ((await saidBy(log)).rounds >= rounds + 3 ? true : undefined));
    expect((await saidBy(log)).faults).toBe(0);
  }

  /** Waits until beta has more than so many bytes of the lowest layer, and returns how many it has. */
  function partOnBeta(bytes: number): Promise<number> {
    return until("a part of the layer is on beta", () => {
      const [part] = existsSync(onBeta("one")) ? layersAt(onBeta("one")) : [];
      const sizeBytes = part?.endsWith(".part") ? statSync(join(onBeta("one"), part)).size : 0;
      return sizeBytes > bytes ? sizeBytes : undefined;
    });
  }

  test("boot from their layers, and `plan` names those that a host lacks", async () => {
    for (const name of ["one", "two"]) {
      const vbds = [{ name: "root", path: file(name) }];
      ({ domain: ids[name] } = await alpha.call("create", {
        name,
        hypervisor: "qemu",
        memoryBytes: 32 << 20,
        config: "{}",
        vbds,
      }));
      await works(name, alpha);
    }
    expect(layersAt(folder)).toHaveLength(2);
    await alpha.call("destroy", { domain: "two" });
    const [plan] = await alpha.call("plan", { domain: "one" });
    expect(plan?.layers).toHaveLength(2);
    expect(plan?.bytes).toBeGreaterThan(BASE_BYTES);
    expect((await sojourn(alpha, "plan", "one")).stdout).toContain("beta: lacks a base image of root (12");
    const [told] = await beta.call("plan", { domain: "one" });
    expect(told?.layers).toHaveLength(2);
    for (const { name } of plan!.layers!) expect(JSON.stringify(told)).not.toContain(name);
  });

  test("send no layer before `pre-migrate` has agreed, and run `failed` if they end", async () => {
    const [hooks, calls] = [join(alpha.dataDir, "hooks"), file("calls")];
    onTestFinished(() => rm(hooks, { recursive: true }));
    mkdirSync(hooks, { recursive: true, mode: 0o755 });
    const install = (name: string, code: number): void =>
      writeFileSync(join(hooks, name), `#!/bin/sh\necho ${name} >>${calls}\nexit ${code}\n`, { mode: 0o755 });
    install("pre-migrate", 1);
    install("failed", 0);
    await expect(migrate("one", alpha, beta)).rejects.toThrow("pre-migrate refused");
    expect(existsSync(onBeta("one"))).toBe(false);

    install("pre-migrate", 0);
    const options = { bandwidth: [{ bytesPerSecond: 1 << 20 }] };
    const moved = alpha.call("migrate", { domain: "one", to: "beta", options });
    const cancelled = expect(moved).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
    await partOnBeta(0);
    await alpha.call("cancel", { domain: "one" });
    await cancelled;
    await until("the hook `failed` has run", () => readFileSync(calls, "utf8").includes("failed"));
    expect(readFileSync(calls, "utf8")).toBe("pre-migrate\npre-migrate\nfailed\n");
  });

  test("keep what has arrived of a layer over a cancel, a cut link and a killed daemon", async () => {
    const slowly = { domain: "one", to: "beta", options: { bandwidth: [{ bytesPerSecond: 1 << 20 }] } };
    const cancelled = alpha.call("migrate", slowly).catch((error: unknown) => error);
    await partOnBeta((await partOnBeta(0)) + (1 << 20));
    expect((await alpha.call("show", { domain: "one" })).migration).toMatchObject({ phase: "layers" });
    await alpha.call("cancel", { domain: "one" });
    expect(await cancelled).toMatchObject({ code: "MIGRATION_CANCELLED" });
    const keptBytes = await partOnBeta(0);
    const moved = alpha.call("migrate", slowly);
    await partOnBeta(keptBytes + (1 << 19));
    await cluster.breakLink("alpha", "beta", "cut");
    await cluster.breakLink("alpha", "beta", "heal");
    await partOnBeta((await partOnBeta(0)) + (1 << 19));
    await beta.kill9();
    expect(layersAt(onBeta("one"))).toEqual([`.sojourn-layer-${baseSha256}.qcow2.part`]);
    await beta.start();
    await sojournJson(alpha, "bandwidth", "one", "unlimited");
    expect((await moved).layers?.bytesSent).toBeLessThan(BASE_BYTES);
    await works("one", beta);
    expect(sha256Of(join(onBeta("one"), `sojourn-layer-${baseSha256}.qcow2`))).toBe(baseSha256);
  });

  test("send no layer twice, and come back by changed blocks", async () => {
    const second = await migrate("two", alpha, beta);
    expect(second.layers).toBeUndefined();
    await qemuImg("compare", file("two"), join(onBeta("two"), "root.qcow2"));
    await beta.call("start", { domain: "two" });
    await works("two", beta);
    await beta.call("destroy", { domain: "two" });
    const back = await migrate("one", beta, alpha);
    expect([back.rung, back.layers]).toEqual(["bitmaps", undefined]);
    const [plan] = await alpha.call("plan", { domain: "one" });
    expect([plan?.refusal, plan?.layers]).toEqual([undefined, undefined]);
    await expectClean(join(onBeta("one"), "root.qcow2"));
    await works("one", alpha);
    expect(sha256Of(file("base.img"))).toBe(baseSha256);
  });

  test("neither move nor start on a base that its owner has written to", async () => {
    await alpha.call("destroy", { domain: "one" });
    const { size } = statSync(file("base.img"));
    appendFileSync(file("base.img"), "more");
    await refusal(alpha, ["start", "one"], "LAYER_CHANGED");
    await expect(migrate("one", alpha, beta)).rejects.toMatchObject({ code: "LAYER_CHANGED" });
    truncateSync(file("base.img"), size);
  });

  test("keep their layers when a disk is renamed, and leave them only to those that need them", async () => {
    await beta.call("set", { domain: "two", renamedVbds: [{ from: "root", to: "system" }] });
    const { vbds } = await beta.call("release", { domain: "two" });
    await beta.call("purge", { domain: "one", onlyCopy: true });
    expect(readdirSync(join(beta.dataDir, "vbds"))).toEqual(["released"]);
    await qemuImg("convert", "-O", "qcow2", vbds[0]!.path, file("flat"));
    expect((await alpha.call("release", { domain: "one" })).lines.join()).toContain(
      `"filename":"${file("box.img")}"`,
    );
    await alpha.call("purge", { domain: "two", onlyCopy: true });
    expect(["one", "two"].map((name) => backingOf(file(name))?.name)).toEqual(["box.img", "box.img"]);
    expect(layersAt(folder)).toEqual([]);
  });
});
