/**
 * Tests, with real daemons and QEMUs, a domain with a qcow2 image that grows all the time, and a raw disk. Each test
 * continues from the state in which the previous one ended.
 */

import { statSync, truncateSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { HopReport } from "../../node/contract/api.ts";
import { QmpConnections } from "../../node/hypervisors/qmp/qmp-connections.ts";
import { otherFileOf } from "../../storage/blocks/qcow2-layout.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE, saidBy, tellToPowerOff } from "../node/hypervisors/qemu/sector-guest.ts";
import { refusal, sojourn, sojournJson } from "./hosts.ts";
import { DISK_BYTES, expectClean, makeImage, qemuImg, roundsIn } from "./qcow2-images.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

describe.skipIf(!CAN_RUN_QEMU || !isInstalled("qemu-img"))("a QEMU domain with a qcow2 image", () => {
  let folder: string;
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let id: string;
  let image: string;

  beforeAll(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-qcow2-"));
    image = join(folder, "vm.qcow2");
    await makeImage(image);
    await qemuImg("snapshot", "-c", "installed", image);
    const config = { faults: true, qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } };
    cluster = await Cluster.start({ names: ["alpha", "beta"], config });
    [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  });

  afterAll(async () => {
    await cluster?.stop();
    await rm(folder, { recursive: true, force: true });
  });

  const fileOn = (host: ClusterHost): string =>
    host === alpha ? image : join(host.dataDir, "vbds", id, "root.qcow2");
  const create = (name: string, path: string): string[] => [
    ...["create", name, "--hypervisor", "qemu", "--memory", "32MiB"],
    ...["--disk", `root=${path}`, "--disk", "data=1MiB"],
  ];
  const migrate = (from: ClusterHost, to: ClusterHost): Promise<HopReport> =>
    from.call("migrate", { domain: "vm", to: to.name });

  /** Waits until the guest has made some more rounds without an error. */
  async function works(host: ClusterHost, rounds = 3): Promise<void> {
    const log = join(host.runDir, id, "console.log");
    const before = await saidBy(log);
    await until(`the guest works on ${host.name}`, async () =>
      (await saidBy(log)).rounds >= before.rounds + rounds ? true : undefined,
    );
    expect((await saidBy(log)).faults).toBe(0);
  }

  /** Also checks that the file has its own length, and not that of its vbd. */
  async function worksNatively(host: ClusterHost): Promise<void> {
    await until(`the disks are native on ${host.name}`, async () => {
      const { vbdFiles } = await host.call("show", { domain: "vm" }).catch(() => ({ vbdFiles: [] }));
      return vbdFiles?.[0]?.attachment === "qmp, native" ? true : undefined;
    });
    await works(host);
    expect(statSync(fileOn(host)).size).toBeLessThan(DISK_BYTES);
  }

  test("is refused if it needs a server or a data file, and nothing is created", async () => {
    const [top, split] = [join(folder, "top.qcow2"), join(folder, "split.qcow2")];
    await qemuImg("create", "-f", "qcow2", "-u", "-b", "nbd://server/base", "-F", "raw", top, "1M");
    await qemuImg("create", "-f", "qcow2", "-o", `data_file=${split}.data`, split, "1M");
    expect(await refusal(alpha, create("top", top), "DOMAIN_IMMOVABLE")).toMatchObject({
      message: expect.stringContaining("is not a local file"),
      remedy: expect.stringContaining(`qemu-img rebase -f qcow2 -b '' ${top}`),
    });
    expect((await refusal(alpha, create("split", split), "FILE_UNUSABLE")).message).toContain("data file");
    expect(await alpha.call("list", {})).toEqual([]);
  });

  test("moves while it grows, and the way back sends only changes", async () => {
    ({ domain: id } = await sojournJson<{ domain: string }>(alpha, ...create("vm", image)));
    await worksNatively(alpha);
    const { vbdFiles } = await alpha.call("show", { domain: "vm" });
    expect(vbdFiles?.map(({ qcow2Bytes }) => qcow2Bytes)).toEqual([undefined, DISK_BYTES]);
    expect(await migrate(alpha, beta)).toMatchObject({ rung: "allocated" });
    const leftBytes = await expectClean(image);
    await worksNatively(beta);
    expect(await migrate(beta, alpha)).toMatchObject({ rung: "bitmaps" });
    expect(await expectClean(fileOn(beta))).toBeGreaterThan(leftBytes);
    expect(statSync(fileOn(beta)).size).toBeLessThanOrEqual(await expectClean(fileOn(beta)));
    await worksNatively(alpha);
  });

  test("runs on at its source if the destination dies after QEMU has closed the image", async () => {
    await beta.call("arm-fault", { point: "destination-before-prepared-persist", action: "kill" });
    const moved = migrate(alpha, beta).catch((error: unknown) => error);
    await beta.exited();
    await works(alpha);
    await alpha.call("cancel", { domain: "vm" });
    expect(await moved).toBeInstanceOf(Error);
    await worksNatively(alpha);
    await beta.start();
    await cluster.formed();
  });

  test("arrives although the destination's daemon dies before it has opened the image", async () => {
    await beta.call("arm-fault", { point: "destination-owner-persisted", action: "kill" });
    const moved = migrate(alpha, beta).catch(() => undefined);
    await beta.exited();
    await beta.start();
    await moved;
    await worksNatively(beta);
    await expectClean(image);
  });

  test("gets more room when its file has grown, and the empty room is not sent", async () => {
    const roomOf = async (): Promise<number> =>
      (await beta.call("show", { domain: "vm" })).vbds[0]!.sizeBytes;
    const [roomBefore, bytesBefore] = [await roomOf(), statSync(image).size];
    // The guest would need too long to write as much.
    truncateSync(fileOn(beta), statSync(fileOn(beta)).size + (128 << 20));
    await beta.call("plan", { domain: "vm" });
    expect(await roomOf()).toBeGreaterThanOrEqual(roomBefore + (128 << 20));
    await worksNatively(beta);
    const [plan] = await beta.call("plan", { domain: "vm" });
    expect(plan?.vbds[0]).toMatchObject({ rung: "bitmaps" });
    expect(plan?.vbds[0]?.bytes).toBeLessThan(statSync(fileOn(beta)).size - bytesBefore + (4 << 20));
  });

  test("keeps track of its writes over a kill of the daemon, and moves while it is paused", async () => {
    await beta.kill9();
    const { client, release } = await new QmpConnections().acquire(join(beta.runDir, id, "control"));
    await client.execute("stop");
    release();
    await beta.start();
    await cluster.formed();
    expect(await migrate(beta, alpha)).toMatchObject({ rung: "bitmaps" });
    expect(await alpha.call("show", { domain: "vm" })).toMatchObject({ state: "suspended" });
    await expectClean(image);
    await qemuImg("compare", "-U", image, fileOn(beta));
    await alpha.call("start", { domain: "vm" });
    await worksNatively(alpha);
  });

  test("moves after its guest has powered off, with every write and its snapshot", async () => {
    await tellToPowerOff(join(alpha.runDir, id, "serial"));
    await until("the guest is off", async () =>
      (await alpha.call("show", { domain: "vm" })).state === "shutoff" ? true : undefined,
    );
    await expectClean(image);
    expect(await migrate(alpha, beta)).toMatchObject({ rung: "bitmaps" });
    expect(statSync(fileOn(beta)).size).toBe(await expectClean(fileOn(beta)));
    await qemuImg("compare", image, fileOn(beta));
    expect(await roundsIn(fileOn(beta))).toBeGreaterThan(9);
    expect(await qemuImg("snapshot", "-l", fileOn(beta))).toContain("installed");
  });

  test("is enlarged while it is off, and no header arrives that names a file", async () => {
    expect((await sojourn(beta, "resize", "vm", "root", "2GiB")).stdout).toBe("root of vm has 2GiB\n");
    expect((await sojourn(beta, "list")).stdout).toContain("root=2GiB");
    await expectClean(fileOn(beta));
    // Change the header after the source has checked it, and before it is sent.
    await beta.call("arm-fault", { point: "source-precopy", action: "stall:600000" });
    const moved = migrate(beta, alpha).catch((error: Error) => error.message);
    await until("blocks are due", async () => {
      const { migration } = await beta.call("show", { domain: "vm" });
      return migration?.phase === "pre-copy" ? true : undefined;
    });
    await qemuImg("rebase", "-u", "-b", join(folder, "split.qcow2"), "-F", "qcow2", fileOn(beta));
    await beta.call("arm-fault", { point: "source-precopy", action: "release" });
    expect(await moved).toContain("would name a backing file");
    expect(otherFileOf(image)).toBeUndefined();
    expect((await refusal(beta, ["start", "vm"], "FILE_UNUSABLE")).message).toContain("backing file");
    await qemuImg("rebase", "-u", "-b", "", fileOn(beta));
  });

  test("keeps its format when `set` changes its disks", async () => {
    await beta.call("set", { domain: "vm", renamedVbds: [{ from: "data", to: "scratch" }] });
    await beta.call("start", { domain: "vm" });
    await worksNatively(beta);
  });

  test("runs on from its last point when its host is lost", async () => {
    await sojournJson(beta, "protect", "vm", "--on", "alpha", "--every", "1h");
    await until("a point on alpha", async () => (await beta.call("points", { domain: "vm" }))[0]?.point);
    await worksNatively(beta);
    await beta.kill9();
    for (const pid of processesOf(beta.dataDir)) killQuietly(pid);
    await sojournJson(alpha, "recover", "vm", "--adopt", "--reason", "beta burnt down");
    await worksNatively(alpha);
    await alpha.call("stop", { domain: "vm" });
    // A point is like a power cut, so it may have leaked clusters, but no errors.
    await qemuImg("check", "-r", "leaks", image);
  });
});
