/**
 * Tests a cluster whose hosts have different versions of QEMU: `alpha` a new one, and `beta` the installed one, from before
 * 9.0. Its guest writes nothing, because there is no KVM here.
 */

import { spawnSync } from "node:child_process";
import { rm } from "node:fs/promises";
import { dirname, isAbsolute } from "node:path";
import { beforeAll, describe, expect, test } from "vitest";
import { versionIn } from "../../node/hypervisors/qemu/version.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { qemuAsWithKvm } from "../node/hypervisors/qemu/as-with-kvm.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

const installed = versionIn(
  spawnSync("qemu-system-x86_64", ["--version"], { encoding: "utf8" }).stdout ?? "",
);
const hasBoth = installed !== undefined && installed.major < 9 && isAbsolute(QEMU_EXECUTABLE ?? "");

describe.skipIf(!hasBoth || !isInstalled("cc"))("with an old QEMU and a new one", () => {
  startTwoHosts({ config: { qemu: { acceleration: "tcg" } } });
  beforeAll(async () => {
    const { folder } = qemuAsWithKvm();
    await alpha.restart({ PATH: `${dirname(QEMU_EXECUTABLE!)}:${process.env.PATH}` });
    await beta.restart({ PATH: `${folder}:${process.env.PATH}` });
    await cluster.formed();
    return () => rm(folder, { recursive: true });
  });

  test("a new domain gets a machine that both can build, and moves to the old one and back", async () => {
    await alpha.call("create", {
      name: "vm",
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      config: "{}",
      vbds: [{ name: "root", sizeBytes: 1 << 20 }],
    });
    const { config } = await alpha.call("show", { domain: "vm" });
    expect(JSON.parse(config!)).toMatchObject({
      machine: `pc-q35-${installed!.major}.${installed!.minor}`,
      cpuModel: "Nehalem",
      balloon: true,
    });
    await alpha.call("migrate", { domain: "vm", to: "beta" });
    expect(await beta.call("migrate", { domain: "vm", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
    expect(await alpha.call("show", { domain: "vm" })).toMatchObject({ state: "running", hostName: "alpha" });
  });
});
