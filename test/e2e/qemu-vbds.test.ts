/**
 * Tests, with real daemons, how QEMU domains reach their disks, whether it is still known after a crash which
 * blocks they have written, and what happens if another program replaces the file of a disk or of its copy.
 */

import { readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { readdir, readlink } from "node:fs/promises";
import { join } from "node:path";
import { beforeEach, describe, expect, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { sojourn } from "./hosts.ts";
import { CAN_RUN_QEMU, SectorStage, VBD_BYTES } from "./sector-stage.ts";

const OTHER = Buffer.alloc(VBD_BYTES, 0x22);
const SECTOR_BYTES = 512;

describe.skipIf(!CAN_RUN_QEMU)("disks of QEMU domains", () => {
  const stage = SectorStage.use();
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let name: string;

  beforeEach(async () => {
    ({ alpha, beta, name } = stage);
    await worksNatively(alpha);
  });

  /** Waits until QEMU uses the disk's file directly, and the guest has checked its disk without finding an error. */
  async function worksNatively(host: ClusterHost): Promise<void> {
    await until(`the disk is native on ${host.name}`, async () => {
      const { vbdFiles } = await host.call("show", { domain: name });
      return vbdFiles?.[0]?.attachment === "qmp, native" ? true : undefined;
    });
    expect(await filesOf(stage.guestOn(host)!)).toContain(stage.vbdFile(host));
    await stage.works(host);
  }

  async function filesOf(pid: number): Promise<string[]> {
    const folder = `/proc/${pid}/fd`;
    return Promise.all((await readdir(folder)).map((fd) => readlink(join(folder, fd)).catch(() => "")));
  }

  async function migrate(from: ClusterHost, to: string): Promise<HopReport> {
    return from.call("migrate", { domain: name, to });
  }

  test("QEMU uses the disk's file directly; after a kill of the daemon, the guest runs on, and a migration back still sends only changes", async () => {
    await migrate(alpha, "beta");
    await worksNatively(beta);
    const guest = stage.guestOn(beta);
    await beta.kill9();
    expect(stage.guestOn(beta)).toBe(guest);
    await beta.start();
    await worksNatively(beta);
    expect(await migrate(beta, "alpha")).toMatchObject({ rung: "bitmaps" });
    await worksNatively(alpha);
  });

  test("after a kill of QEMU, the next migration compares the disk by hashes, and gives the reason", async () => {
    await migrate(alpha, "beta");
    await worksNatively(beta);
    process.kill(stage.guestOn(beta)!, "SIGKILL");
    await until("the crash is seen", async () => {
      return (await beta.call("show", { domain: name })).state === "crashed" ? true : undefined;
    });
    await beta.call("start", { domain: name });
    await worksNatively(beta);
    expect(await migrate(beta, "alpha")).toMatchObject({
      rung: "hashes",
      reason: expect.stringContaining("the last writes were tracked only by"),
    });
    await worksNatively(alpha);
  });

  test("after a domain was stopped or destroyed and started again, a migration back still sends only changes", async () => {
    await migrate(alpha, "beta");
    await worksNatively(beta);
    await beta.call("stop", { domain: name });
    await beta.call("start", { domain: name });
    await worksNatively(beta);
    await beta.call("destroy", { domain: name });
    await beta.call("start", { domain: name });
    await worksNatively(beta);
    expect(await migrate(beta, "alpha")).toMatchObject({ rung: "bitmaps" });
    await worksNatively(alpha);
  });

  describe("when the file of a disk is replaced", () => {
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
      await expect(alpha.call("stop", { domain, drain: true })).rejects.toMatchObject({
        code: "VBD_REPLACED",
      });
      const { stdout, stderr } = await sojourn(alpha, "restore", domain, "--from", join(folder, domain));
      expect(stdout + stderr).toContain("present disk cannot be kept");
      await alpha.restart();
      await stage.works(alpha);
      const { wants } = await alpha.call("status", {});
      expect(wants).toContainEqual(
        expect.objectContaining({ code: "DISK_REPLACED", isUrgent: true, domain }),
      );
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
});
