/**
 * Tests domains whose disk becomes full: they get no errors, other operations still work, and the domains continue by
 * themselves when there is space again.
 */

import { execFileSync } from "node:child_process";
import { mkdirSync, truncateSync } from "node:fs";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, test } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { SECTOR_GUEST_MEMORY_BYTES, saidBy } from "../node/hypervisors/qemu/sector-guest.ts";
import { mayMount } from "../privileges.ts";
import { expectUnharmed, refusal, sojourn } from "./hosts.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

const MIB = 2 ** 20;
/**
 * How much space the small disk has: 16 KiB. The test guest (a program in a boot sector) writes 32 KiB, so it fills
 * the disk.
 */
const SECTOR_ROOM_BYTES = 16 * 2 ** 10;

/** A small file system, mounted at `path`, that becomes full. The test enlarges it to make space again. */
class Room {
  readonly path: string;

  constructor(path: string, sizeBytes: number) {
    this.path = path;
    mkdirSync(path, { recursive: true });
    execFileSync("mount", ["-t", "tmpfs", "-o", `size=${sizeBytes}`, "tmpfs", path]);
  }

  resize(sizeBytes: number): void {
    execFileSync("mount", ["-o", `remount,size=${sizeBytes}`, this.path]);
  }

  remove(): void {
    execFileSync("umount", ["-l", this.path]);
  }
}

async function waitsForSpace(host: ClusterHost, domain: string): Promise<void> {
  await until(`${domain} waits for space`, async () => {
    const row = (await host.call("list", {})).find(({ name }) => name === domain);
    return row?.fullDisks === undefined ? undefined : true;
  });
}

async function goesOn(host: ClusterHost, domain: string): Promise<void> {
  await until(`${domain} goes on`, async () => {
    const { state, fullDisks } = await host.call("show", { domain });
    return state === "running" && fullDisks === undefined ? true : undefined;
  });
}

describe.skipIf(!mayMount())("a domain whose thin vbd has no space left", () => {
  let cluster: Cluster;
  let alpha: ClusterHost;
  let room: Room;
  /**
   * The present test's domain. Each test makes a new one, because the files of the last one were on a file system
   * that is gone.
   */
  let name = "";
  let count = 0;

  beforeAll(async () => {
    cluster = await Cluster.start({ names: ["alpha", "beta"] });
    alpha = cluster.host("alpha");
  });
  afterAll(() => cluster?.stop());

  beforeEach(async () => {
    name = `web-${++count}`;
    room = new Room(join(alpha.dataDir, "vbds"), 8 * MIB);
    await alpha.call("create", {
      name,
      hypervisor: "wasm",
      memoryBytes: 8 * MIB,
      vbds: [{ name: "root", sizeBytes: 64 * MIB }],
      config: JSON.stringify({ workload: "web", fillBytes: 16 * MIB, touchedMemoryBytes: MIB }),
    });
    await waitsForSpace(alpha, name);
  });
  afterEach(async () => {
    for (const host of cluster.hosts) await host.call("destroy", { domain: name }).catch(() => undefined);
    room.remove();
  });

  test("a domain on a full disk waits, also across a restart of its daemon, and continues once there is space", async () => {
    expect((await sojourn(alpha, "list")).stdout).toContain("running, waits for space on alpha");
    const { stateDetail, advice } = await alpha.call("show", { domain: name });
    expect(stateDetail).toBe(`waits for space on ${room.path}`);
    expect(advice).toContain(room.path);
    await refusal(alpha, ["stop", name], "DOMAIN_DISK_FULL");
    await alpha.stop();
    await alpha.start();
    await waitsForSpace(alpha, name);
    room.resize(64 * MIB);
    await goesOn(alpha, name);
    await expectUnharmed(alpha, name);
  });

  test("a domain on a full disk can migrate to a host with space, and continues there", async () => {
    const beta = cluster.host("beta");
    await alpha.call("migrate", { domain: name, to: "beta" });
    await goesOn(beta, name);
    await expectUnharmed(beta, name);
  });

  test("a domain on a full disk can be destroyed at once", async () => {
    expect(await alpha.call("destroy", { domain: name })).toMatchObject({ state: "shutoff" });
  });
});

/**
 * A disk so large that its log of written blocks has several pages. Marking its first blocks then needs a page that
 * does not exist yet, so the full disk affects the log as well.
 */
const LARGE_VBD_BYTES = 1 << 30;

describe.skipIf(!mayMount() || !CAN_RUN_QEMU)("a QEMU domain whose vbd has no space left", () => {
  const stage = SectorStage.use();

  test("a QEMU domain can migrate from a full disk that also holds its dirty log, and continues there", async () => {
    const { alpha, beta } = stage;
    await alpha.call("destroy", { domain: stage.name });
    const room = new Room(join(alpha.dataDir, "vbds"), 2 * SECTOR_ROOM_BYTES);
    const name = "full";
    try {
      const path = join(room.path, "thin.raw");
      execFileSync("cp", ["--sparse=always", join(stage.folder, "image"), path]);
      truncateSync(path, LARGE_VBD_BYTES);
      const { domain } = await alpha.call("create", {
        name,
        hypervisor: "qemu",
        memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
        vbds: [{ name: "root", path }],
        config: "{}",
      });
      await waitsForSpace(alpha, name);
      await alpha.call("migrate", { domain: name, to: "beta" });
      await goesOn(beta, name);
      const console = join(beta.runDir, domain, "console.log");
      await until(
        "the guest ends a round there",
        async () => (await saidBy(console)).rounds > 1 || undefined,
      );
      expect((await saidBy(console)).faults).toBe(0);
      await beta.call("stop", { domain: name });
    } finally {
      for (const host of stage.hosts) await host.call("destroy", { domain: name }).catch(() => undefined);
      room.remove();
    }
  });

  test("a QEMU domain on a full disk waits, and continues by itself once there is space", async () => {
    const name = `thin-${stage.name}`;
    const room = new Room(join(stage.folder, name), SECTOR_ROOM_BYTES);
    try {
      const path = join(room.path, "thin.raw");
      execFileSync("cp", ["--sparse=always", join(stage.folder, "image"), path]);
      await stage.alpha.call("create", {
        name,
        hypervisor: "qemu",
        memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
        vbds: [{ name: "root", path }],
        config: "{}",
      });
      await waitsForSpace(stage.alpha, name);
      await refusal(stage.alpha, ["stop", name], "DOMAIN_DISK_FULL");
      room.resize(16 * MIB);
      await goesOn(stage.alpha, name);
    } finally {
      await stage.alpha.call("destroy", { domain: name }).catch(() => undefined);
      room.remove();
    }
  });
});
