/** Tests the attachment of libvirt's domains with a real QEMU, whose block nodes are named as libvirt names them. */

import { truncateSync } from "node:fs";
import { afterEach, beforeEach, describe, expect, onTestFinished, test, vi } from "vitest";
import { libvirtHolding } from "../../../../../node/data/attachment/qmp/libvirt-holder.ts";
import { QmpAttachment } from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import type { QmpClient } from "../../../../../node/hypervisors/qmp/qmp-client.ts";
import { nativeOptions } from "../../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { blockCountOf } from "../../../../../protocol/units.ts";
import { until } from "../../../../../testnet/waiting.ts";
import { VBD_BYTES } from "../../../../contract/attachment.contract.ts";
import { hasQemu } from "../../../hypervisors/qmp/qemu.ts";
import { QemuStage } from "./qemu-stage.ts";

describe.skipIf(!hasQemu)("a guest on libvirt's block nodes", () => {
  let stage: QemuStage;
  let attachment: QmpAttachment;

  beforeEach(async () => {
    stage = new QemuStage();
    await stage.folder.begin();
    const options = stage.options();
    const sockets = async () => ({ folder: options.socketFolder, exports: options.nbdSocketPath });
    const holding = libvirtHolding({ ...options, sockets, formats: async () => new Map() });
    const args = options.vbds.flatMap(({ path }, index) => {
      const node = `libvirt-${index + 1}-storage`;
      const blockdev = JSON.stringify(nativeOptions(node, { path, isDevice: false }));
      return ["-blockdev", blockdev, "-device", `virtio-blk-pci,id=vbd${index}-device,drive=${node}`];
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
    await attachment.endWindow();
    expect((await devices())[0]).toEqual({ node: "libvirt-1-storage", bytes: sizes[0] });
    await stage.beginGeneration();
    await stage.io(0, `write -P 1 ${VBD_BYTES} 4096`);
    expect(await writtenBlocks()).toEqual([[blockCountOf(VBD_BYTES)], []]);
  });
});
