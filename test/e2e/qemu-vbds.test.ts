/**
 * Tests, with real daemons, how QEMU domains reach their disks, and whether it is still known after a crash which
 * blocks they have written.
 */

import { readdir, readlink } from "node:fs/promises";
import { join } from "node:path";
import { beforeEach, describe, expect, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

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

  test("QEMU uses the disk's file directly before and after a migration, and the way back sends only changes", async () => {
    await migrate(alpha, "beta");
    await worksNatively(beta);
    expect(await migrate(beta, "alpha")).toMatchObject({ rung: "bitmaps" });
    await worksNatively(alpha);
  });

  test("after a kill of the daemon, the guest runs on, and a migration back still sends only changes", async () => {
    await migrate(alpha, "beta");
    await worksNatively(beta);
    await beta.kill9();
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
});
