/**
 * Tests a host whose journal has no space left just when a migration has to write to it: nothing is lost, and users
 * learn the reason.
 */

import { execFileSync } from "node:child_process";
import { appendFileSync } from "node:fs";
import { cp, mkdir, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { afterEach, describe, expect, test } from "vitest";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { mayMount } from "../privileges.ts";
import { createDomain, expectUnharmed, sojourn } from "./hosts.ts";

const STALL_MS = 60_000;

describe.skipIf(!mayMount())("when a journal's disk is full (needs the right to mount one)", () => {
  let cluster: Cluster;
  let metadata: string | undefined;
  let count = 0;

  afterEach(async () => {
    await Promise.all(["alpha", "beta"].map((name) => cluster.host(name).stop()));
    if (metadata !== undefined) execFileSync("umount", ["--lazy", metadata]);
    metadata = undefined;
    await cluster.stop();
  });

  /** Starts two hosts. The journal of the host `name` is on a small file system of its own. */
  async function stage(name: "alpha" | "beta"): Promise<{ alpha: ClusterHost; beta: ClusterHost }> {
    const migration = { stallTimeoutMs: 3000, remainingBlocksToFreeze: 1024 };
    cluster = await Cluster.start({ names: ["alpha", "beta"], config: { migration } });
    const host = cluster.host(name);
    await host.stop();
    const folder = join(host.dataDir, "metadata");
    await rename(folder, `${folder}.before`);
    await mkdir(folder);
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=4m,mode=700", "tmpfs", folder]);
    metadata = folder;
    await cp(`${folder}.before`, folder, { recursive: true });
    await host.start();
    return { alpha: cluster.host("alpha"), beta: cluster.host("beta") };
  }

  /**
   * Fills the journal's disk completely, including the space that the daemon reserves. Returns the path of the file
   * that takes up the space.
   */
  async function fillUp(): Promise<string> {
    await rm(join(metadata!, "metadata.reserve"), { force: true });
    const ballast = join(metadata!, "ballast");
    try {
      for (;;) appendFileSync(ballast, Buffer.alloc(4096));
    } catch (error) {
      expect(error).toMatchObject({ code: "ENOSPC" });
    }
    return ballast;
  }

  /** Migrates `web` to beta as a user would. The disk becomes full when the migration has reached `point`. */
  async function migrateIntoFullDisk(host: ClusterHost, point: FaultPoint) {
    const faults = new FaultLog(host);
    await host.call("arm-fault", { point, action: `stall:${STALL_MS}` });
    const asked = sojourn(cluster.host("alpha"), "migrate", "web", "beta");
    await faults.fired(point);
    const ballast = await fillUp();
    // The file system is full, but the journal's last page may still have room for small records. Write until it has
    // none.
    await until("the journal takes nothing more", () =>
      createDomain(host, `small-${(count += 1)}`, { fillBytes: 0, workload: "idle" }).then(
        () => undefined,
        (error: { code?: string }) => error.code === "DATA_FOLDER_FULL" || undefined,
      ),
    );
    await host.call("arm-fault", { point, action: "release" });
    return { asked, ballast };
  }

  test("if the source's journal is full, the migration fails, the domain runs on there, and can migrate later", async () => {
    const { alpha, beta } = await stage("alpha");
    await createDomain(alpha, "web");
    const { asked, ballast } = await migrateIntoFullDisk(alpha, "source-before-handover-persist");
    const { code, stderr } = await asked;
    expect(code, stderr).toBe(1);
    expect(stderr).toContain("web stays on alpha");
    expect(stderr).toContain(`alpha cannot record where the VM is: the file system of ${metadata}`);
    await expectUnharmed(alpha, "web");
    await rm(ballast);
    await alpha.call("migrate", { domain: "web", to: "beta" });
    await expectUnharmed(beta, "web");
  });

  test("if the destination's journal is full, both hosts report it, and the domain runs there once there is space", async () => {
    const { alpha, beta } = await stage("beta");
    await createDomain(alpha, "web");
    const { asked, ballast } = await migrateIntoFullDisk(beta, "destination-handover-received");
    const { code, stderr } = await asked;
    const reason = `beta cannot record where the VM is: the file system of ${metadata}`;
    expect(code, stderr).toBe(4);
    expect(stderr).toContain(reason);
    for (const host of [alpha, beta]) {
      await until(`${host.name} says why`, async () => {
        const { stateDetail } = await host.call("show", { domain: "web" });
        return stateDetail?.includes(reason) ? true : undefined;
      });
    }
    await rm(ballast);
    await until("web runs on beta", async () => {
      const { state, hostName } = await beta.call("show", { domain: "web" });
      return state === "running" && hostName === "beta" ? true : undefined;
    });
    await expectUnharmed(beta, "web");
  });
});
