/** Another program replaces the file of a running QEMU's disk, or that of its copy at the destination. */

import { readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { describe, expect, test } from "vitest";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { sojourn } from "./hosts.ts";
import { CAN_RUN_QEMU, SectorStage, VBD_BYTES } from "./sector-stage.ts";

const OTHER = Buffer.alloc(VBD_BYTES, 0x22);
const SECTOR_BYTES = 512;

describe.skipIf(!CAN_RUN_QEMU)("when the file of a disk is replaced", () => {
  const stage = SectorStage.use({ faults: true });

  function replaceOn(host: ClusterHost): void {
    writeFileSync(`${stage.vbdFile(host)}.new`, OTHER);
    renameSync(`${stage.vbdFile(host)}.new`, stage.vbdFile(host));
  }

  function expectGuestsDisk(path: string): void {
    const bootSectorOf = (file: string): Buffer => readFileSync(file).subarray(0, SECTOR_BYTES);
    expect(bootSectorOf(path)).toEqual(bootSectorOf(join(stage.folder, "image")));
  }

  async function moves(from: ClusterHost, to: ClusterHost): Promise<void> {
    await from.call("migrate", { domain: stage.name, to: to.name });
    await stage.works(to);
    expectGuestsDisk(stage.vbdFile(to));
  }

  test("the guest keeps its own file through a backup, a new daemon, a migration and the way back", async () => {
    const { alpha, beta, name: domain, folder } = stage;
    replaceOn(alpha);
    expect(await sojourn(alpha, "backup", domain, "--to", join(folder, domain))).toMatchObject({ code: 0 });
    expectGuestsDisk(join(folder, domain, "root.raw"));
    const resized = alpha.call("resize", { domain, vbd: "root", sizeBytes: 2 * VBD_BYTES });
    await expect(resized).rejects.toMatchObject({ code: "VBD_REPLACED" });
    await expect(alpha.call("stop", { domain, drain: true })).rejects.toMatchObject({ code: "VBD_REPLACED" });
    const { stdout, stderr } = await sojourn(alpha, "restore", domain, "--from", join(folder, domain));
    expect(stdout + stderr).toContain("present disk cannot be kept");
    await alpha.restart();
    await stage.works(alpha);
    const { wants } = await alpha.call("status", {});
    expect(wants).toContainEqual(expect.objectContaining({ code: "DISK_REPLACED", isUrgent: true, domain }));
    await moves(alpha, beta);
    expect(readFileSync(stage.vbdFile(alpha)).equals(OTHER)).toBe(true);
    await moves(beta, alpha);
  });

  test("a migration saves a disk whose file is deleted", async () => {
    const { alpha, beta, name: domain } = stage;
    rmSync(stage.vbdFile(alpha));
    expect(await alpha.call("plan", { domain })).toHaveLength(1);
    await moves(alpha, beta);
    await moves(beta, alpha);
  });

  test("the way back compares a copy that was replaced during the handover of a VM that is off", async () => {
    const { alpha, beta, name: domain } = stage;
    await alpha.call("destroy", { domain });
    const point = "source-completed";
    await alpha.call("arm-fault", { point, action: "stall:120000" });
    const moved = alpha.call("migrate", { domain, to: "beta" });
    await until(point, () => readFileSync(alpha.logPath).includes("fault point fires") || undefined);
    replaceOn(alpha);
    await alpha.call("arm-fault", { point, action: "release" });
    await moved;
    await beta.call("migrate", { domain, to: "alpha" });
    expectGuestsDisk(stage.vbdFile(alpha));
  });

  test("a migration fails if its blocks have gone to a file that is replaced, and the next one compares", async () => {
    const { alpha, beta, name: domain } = stage;
    await moves(alpha, beta);
    const point = "source-memory-copy";
    await beta.call("arm-fault", { point, action: "stall:120000" });
    const failure = expect(beta.call("migrate", { domain, to: "alpha" })).rejects.toThrow(
      "deleted or replaced",
    );
    await until(point, () => readFileSync(beta.logPath).includes("fault point fires") || undefined);
    replaceOn(alpha);
    await beta.call("arm-fault", { point, action: "release" });
    await failure;
    await moves(beta, alpha);
  });
});
