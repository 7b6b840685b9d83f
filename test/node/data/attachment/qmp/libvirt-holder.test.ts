/** Tests the attachment of libvirt's domains with a real QEMU, whose block nodes are named as libvirt names them. */

import { execFileSync } from "node:child_process";
import { readFileSync, statSync, truncateSync } from "node:fs";
import { afterEach, beforeEach, describe, expect, onTestFinished, test, vi } from "vitest";
import { libvirtHolding } from "../../../../../node/data/attachment/qmp/libvirt-holder.ts";
import { type Holding, QmpAttachment } from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { unlockDisks } from "../../../../../node/hypervisors/qmp/libvirt-locks.ts";
import { connectVbds } from "../../../../../node/hypervisors/qmp/libvirt-switch.ts";
import type { QmpClient } from "../../../../../node/hypervisors/qmp/qmp-client.ts";
import { nativeOptions } from "../../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { blockCountOf } from "../../../../../protocol/units.ts";
import { until } from "../../../../../testnet/harness/waiting.ts";
import { VBD_BYTES } from "../../../../contract/attachment.contract.ts";
import { hasQemu } from "../../../hypervisors/qmp/qemu.ts";
import { QemuStage } from "./qemu-stage.ts";

describe.skipIf(!hasQemu)("a guest on libvirt's block nodes", () => {
  let stage: QemuStage;
  let attachment: QmpAttachment;
  let holding: Holding;

  beforeEach(async () => {
    stage = new QemuStage();
    await stage.folder.begin();
    const options = stage.options();
    const sockets = async () => ({ folder: options.socketFolder, exports: options.nbdSocketPath });
    holding = libvirtHolding({ ...options, sockets, formats: async () => new Map() });
    const args = options.vbds.flatMap(({ name, path }, index) => {
      const node = `libvirt-${index + 1}-storage`;
      const blockdev = JSON.stringify(nativeOptions(node, { path, isDevice: false }));
      const device = `virtio-blk-pci,id=vbd${index}-device`;
      if (index === 0) return ["-blockdev", blockdev, "-device", `${device},drive=${node}`];
      // The second disk has `copy_on_read='on'`, and a format node as in libvirt 9.0.
      return [
        ...["-blockdev", blockdev, "-blockdev", `raw,node-name=libvirt-2-format,file=${node}`],
        ...["-blockdev", `copy-on-read,node-name=libvirt-CoR-${name},file=libvirt-2-format`],
        ...["-device", `${device},drive=libvirt-CoR-${name}`],
      ];
    });
    stage.qemu = await stage.qemus.start(args, { qmpPath: stage.qmpPath });
    attachment = await QmpAttachment.open({ ...options, holding });
    await attachment.endWindow();
    await stage.beginGeneration();
  });

  afterEach(async () => {
    await stage.qemu?.kill();
    await attachment.close();
    await stage.remove();
  });

  async function qmp(): Promise<QmpClient> {
    const lease = await stage.connections.acquire(stage.qmpPath);
    onTestFinished(() => lease.release());
    return lease.client;
  }

  async function devices(): Promise<{ node: string | undefined; bytes: number | undefined }[]> {
    return (await (await qmp()).execute("query-block")).map(({ inserted }) => {
      return { node: inserted?.["node-name"], bytes: inserted?.image["virtual-size"] };
    });
  }

  async function writtenBlocks(): Promise<number[][]> {
    await attachment.beginWindow();
    return attachment.written().map((blocks) => [...blocks]);
  }

  async function nodesAndJobs(): Promise<unknown[]> {
    const client = await qmp();
    const nodes = await client.execute("query-named-block-nodes", { flat: true });
    return [
      nodes.map((node) => node["node-name"]).sort(),
      await devices(),
      await client.execute("query-jobs"),
    ];
  }

  /** Works during a block job, too. */
  async function namesInQemu(): Promise<string> {
    const client = await qmp();
    return JSON.stringify([
      await client.execute("x-debug-query-block-graph"),
      await client.execute("query-jobs"),
    ]);
  }

  /** Starts a job that runs until it is cancelled, and names it as libvirt does. */
  async function startJob(kind: "copy" | "backup", vbd: number, device: string): Promise<void> {
    const client = await qmp();
    await client.execute("blockdev-add", { driver: "null-co", "node-name": "target", size: VBD_BYTES });
    const job = { "job-id": `${kind}-${stage.folder.vbds[vbd]!.name}-${device}`, device, target: "target" };
    try {
      await client.execute(kind === "copy" ? "blockdev-mirror" : "blockdev-backup", { ...job, sync: "none" });
    } catch (error) {
      await client.execute("blockdev-del", { "node-name": "target" });
      throw error;
    }
  }

  async function expectLocked(): Promise<void> {
    const filter = `libvirt-CoR-${stage.folder.vbds[1]!.name}`;
    await expect(startJob("copy", 0, "libvirt-1-storage")).rejects.toThrow(/root block node|sojourn-lock/);
    await expect(startJob("copy", 1, filter)).rejects.toThrow(/root block node|sojourn-lock/);
    for (const [vbd, node] of ["libvirt-1-storage", "libvirt-2-format"].entries()) {
      await expect(startJob("backup", vbd, node)).rejects.toThrow("already in use");
      const resized = (await qmp()).execute("block_resize", { "node-name": node, size: 4 * VBD_BYTES });
      await expect(resized).rejects.toThrow(/in use|sojourn-lock/);
    }
  }

  test("has its nodes locked while it uses the exports, and gets them back as they were", async () => {
    const before = await nodesAndJobs();
    await attachment.points.begin();
    await expectLocked();
    await attachment.points.end();
    expect(await nodesAndJobs()).toEqual(before);
  });

  test.each(["copy", "backup"] as const)("stays on its files while libvirt's %s job runs", async (kind) => {
    await startJob(kind, 0, "libvirt-1-storage");
    await expect(attachment.points.begin()).rejects.toMatchObject({ code: "VBD_BUSY" });
    expect(await namesInQemu()).not.toMatch(/sojourn|"vbd\d(-\w{10})?"/);
  });

  test("stays on its files if a job begins just before the lock", async () => {
    const client = await qmp();
    const execute = client.execute.bind(client);
    const spy = vi.spyOn(client, "execute").mockImplementation(async (...request) => {
      if (request[0] !== "blockdev-add") return execute(...request);
      spy.mockRestore();
      await startJob("copy", 0, "libvirt-1-storage");
      return execute(...request);
    });
    await expect(attachment.points.begin()).rejects.toMatchObject({ code: "VBD_BUSY" });
    expect(await namesInQemu()).not.toMatch(/sojourn|"vbd\d(-\w{10})?"/);
  });

  test.each(["a point", "its start"])(
    "keeps an external snapshot from just before the lock for %s",
    async (what) => {
      const client = await qmp();
      const execute = client.execute.bind(client);
      const overlay = {
        "snapshot-node-name": "libvirt-3-format",
        "snapshot-file": `${stage.qemus.path}/overlay`,
      };
      const spy = vi.spyOn(client, "execute").mockImplementation(async (...request) => {
        if (request[0] !== "blockdev-add") return execute(...request);
        spy.mockRestore();
        // Sojourn never sends this command, so it has no type.
        await execute("blockdev-snapshot-sync" as "blockdev-del", {
          "node-name": "libvirt-1-storage",
          ...overlay,
        });
        return execute(...request);
      });
      const { vbds, nbdSocketPath: socketPath } = stage.options();
      const moved =
        what === "a point"
          ? attachment.points.begin()
          : connectVbds(client, vbds, { socketPath, formats: new Map() });
      await expect(moved).rejects.toMatchObject({ code: "FILE_UNUSABLE" });
      expect((await devices())[0]?.node).toBe("libvirt-3-format");
    },
  );

  test("loses a job that began while version 0.4.0 had left it on the exports, without locks", async () => {
    await attachment.beginWindow();
    const client = await qmp();
    await unlockDisks(client, await client.execute("query-named-block-nodes", { flat: true }));
    await startJob("copy", 0, "libvirt-1-storage");
    attachment = await stage.restartDaemon({ holding });
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    expect(JSON.stringify(await nodesAndJobs())).not.toMatch(/sojourn|vbd\d|mirror/);
  });

  test("gives no snapshot, and counts every block as written, once a disk has left its export", async () => {
    await attachment.points.begin();
    const drive = { path: "/machine/peripheral/vbd0-device", property: "drive", value: "libvirt-1-storage" };
    await (await qmp()).execute("qom-set", drive);
    const aside = (vbd: number) => ({ file: `${stage.qemus.path}/aside-${vbd}`, mayAdd: () => true });
    const cut = attachment.points.cut(() => attachment.written(), aside);
    await expect(cut).rejects.toMatchObject({ code: "FILE_UNUSABLE" });
    await attachment.points.end();
    expect((await writtenBlocks())[0]).toHaveLength(blockCountOf(VBD_BYTES));
  });

  test("is asked only questions while it writes nothing", async () => {
    await attachment.harvest();
    const died = stage.dieAfter(1, { countsQueries: false }).then(() => "a command was sent");
    expect(await Promise.race([died, attachment.harvest()])).toBeUndefined();
    void stage.dieAfter(Infinity);
  });

  test("gets its nodes back wherever the daemon is killed in a point", async () => {
    const before = await nodesAndJobs();
    for (let commands = 1; ; commands++) {
      const died = stage.dieAfter(commands, { countsQueries: false }).then(() => true);
      const point = attachment.points.begin().then(() => attachment.points.end());
      if (!(await Promise.race([died, point]))) break;
      attachment = await stage.restartDaemon({ holding });
      await attachment.endWindow();
      await attachment.harvest();
      expect(await nodesAndJobs(), `killed at command ${commands}`).toEqual(before);
    }
    void stage.dieAfter(Infinity);
  });

  test("gets its disks back if the connection breaks just when QEMU has moved it to the exports", async () => {
    await stage.io(0, "write -P 1 0 4096");
    const client = await qmp();
    const execute = client.execute.bind(client);
    vi.spyOn(client, "execute").mockImplementation(async (...request) => {
      const answer = await execute(...request);
      if (request[0] !== "blockdev-reopen") return answer;
      client.close();
      return execute("query-status") as never;
    });
    await expect(attachment.points.begin()).rejects.toMatchObject({ code: "QMP_CLOSED" });
    await until("the guest is on libvirt's nodes", async () =>
      (await devices()).every(({ node }) => node?.startsWith("libvirt-")) ? true : undefined,
    );
    await stage.io(1, "write -P 2 4096 4096");
    expect(await writtenBlocks()).toEqual([[0], [1]]);
  });

  test("leaves the exports although the connection breaks when that begins", async () => {
    await attachment.beginWindow();
    const client = await qmp();
    const execute = client.execute.bind(client);
    vi.spyOn(client, "execute").mockImplementation((...request) => {
      client.close();
      return execute(...request);
    });
    await expect(attachment.endWindow()).rejects.toMatchObject({ code: "QMP_CLOSED" });
    await until("the guest uses its files", () => attachment.isNative || undefined);
    await stage.io(1, "write -P 2 4096 4096");
    expect(await writtenBlocks()).toEqual([[], [1]]);
  });

  test.each(["its files", "the exports"])("sees a raw disk grow while it uses %s", async (way) => {
    if (way === "the exports") await attachment.beginWindow();
    const sizes = [2 * VBD_BYTES, VBD_BYTES];
    truncateSync(stage.folder.vbds[0]!.path, sizes[0]);
    await attachment.grow(sizes);
    expect((await devices()).map(({ bytes }) => bytes)).toEqual(sizes);
    if (way === "the exports")
      await expect(startJob("copy", 0, "libvirt-1-storage")).rejects.toThrow(/root block node|sojourn-lock/);
    await attachment.endWindow();
    expect((await devices())[0]).toEqual({ node: "libvirt-1-storage", bytes: sizes[0] });
    await stage.beginGeneration();
    await stage.io(0, `write -P 1 ${VBD_BYTES} 4096`);
    expect(await writtenBlocks()).toEqual([[blockCountOf(VBD_BYTES)], []]);
  });
});

test.skipIf(!hasQemu)("QEMU closes a qcow2 image beside a raw disk when it freezes the guest", async () => {
  const stage = new QemuStage();
  await stage.folder.begin();
  onTestFinished(() => stage.remove());
  const plain = stage.options();
  const [image, raw] = plain.vbds;
  const options = { ...plain, vbds: [{ ...image!, isQcow2: true as const }, raw!] };
  const { size } = statSync(image!.path);
  const format = "lazy_refcounts=on,cluster_size=4096";
  execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", "-o", format, image!.path, "64k"]);
  expect(statSync(image!.path).size).toBeLessThan(size);
  const args = [
    ...["-blockdev", `file,node-name=libvirt-1-storage,filename=${image!.path}`],
    ...["-blockdev", "qcow2,node-name=libvirt-1-format,file=libvirt-1-storage"],
    ...["-blockdev", `file,node-name=libvirt-2-storage,filename=${raw!.path}`],
    ...["-device", "virtio-blk-pci,id=vbd0-device,drive=libvirt-1-format"],
    ...["-device", "virtio-blk-pci,id=vbd1-device,drive=libvirt-2-storage"],
  ];
  stage.qemu = await stage.qemus.start(args, { qmpPath: stage.qmpPath });
  const sockets = async () => ({ folder: options.socketFolder, exports: options.nbdSocketPath });
  const holding = libvirtHolding({ ...options, sockets, formats: async () => new Map() });
  const attachment = await QmpAttachment.open({ ...options, holding });
  const { client } = await stage.connections.acquire(stage.qmpPath);
  try {
    await attachment.beginWindow();
    await attachment.reserveForMigration();
    await stage.io(0, "write -P 1 0 4096");
    const isDirty = () => (readFileSync(image!.path)[79]! & 1) === 1;
    expect(isDirty()).toBe(true);
    await client.execute("migrate", { uri: "exec:cat >/dev/null" });
    await expect
      .poll(async () => (await client.execute("query-migrate")).status, { timeout: 30_000 })
      .toBe("completed");
    expect(isDirty()).toBe(false);
  } finally {
    await stage.qemu.kill();
    await attachment.close();
  }
});
