/**
 * Tests that old pages in the host's cache reach neither a guest that has used direct I/O, nor Sojourn's readers. A write
 * to the file below a loop device leaves such a page for certain, as a read during a direct write does by chance.
 */

import { spawnSync } from "node:child_process";
import { closeSync, openSync, readSync, writeFileSync, writeSync } from "node:fs";
import { describe, expect, onTestFinished, test, vi } from "vitest";
import { libvirtHolding } from "../../../../../node/data/attachment/qmp/libvirt-holder.ts";
import { QmpAttachment } from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { readBlocks } from "../../../../../node/data/check/matching-blocks.ts";
import { BLOCK_SIZE_BYTES } from "../../../../../protocol/units.ts";
import { readBlock } from "../../../../contract/attachment.contract.ts";
import { hasQemu } from "../../../hypervisors/qmp/qemu.ts";
import { startHosts } from "../../data-hosts.ts";
import { QemuStage } from "./qemu-stage.ts";

const hasLoopDevices = process.getuid?.() === 0 && spawnSync("losetup", ["--find"]).status === 0;
const filled = (byte: number): Buffer => Buffer.alloc(BLOCK_SIZE_BYTES, byte);

/** Starts a QEMU whose first disk has `cache='none'`. Its second disk uses the page cache. */
async function startGuest(kind: "libvirt" | "adopted") {
  const stage = new QemuStage();
  await stage.folder.begin();
  const files = stage.folder.vbds.map(({ path }) => openSync(path, "r+"));
  stage.folder.useDevices();
  const options = stage.options();
  const devices = options.vbds.map(({ path }) => openSync(path, "r"));
  const args = options.vbds.flatMap(({ path }, vbd) => {
    const node = `libvirt-${vbd + 1}-storage`;
    return [
      ...["-blockdev", `host_device,node-name=${node},filename=${path},cache.direct=${vbd ? "off" : "on"}`],
      ...(kind === "adopted" ? ["-blockdev", `raw,node-name=vbd${vbd},file=${node}`] : []),
      ...["-device", `virtio-blk-pci,id=vbd${vbd}-device,drive=${kind === "adopted" ? `vbd${vbd}` : node}`],
    ];
  });
  stage.qemu = await stage.qemus.start(args, { qmpPath: stage.qmpPath });
  const sockets = async () => ({ folder: options.socketFolder, exports: options.nbdSocketPath });
  const holding = libvirtHolding({ ...options, sockets, formats: async () => new Map() });
  const more = kind === "libvirt" ? { holding } : {};
  let attachment: QmpAttachment | undefined;
  onTestFinished(async () => {
    await stage.qemu?.kill();
    await attachment?.close();
    for (const fd of [...files, ...devices]) closeSync(fd);
    await stage.remove();
  });
  const cached = (vbd: number): Buffer => {
    const block = Buffer.alloc(BLOCK_SIZE_BYTES);
    readSync(devices[vbd]!, block, 0, block.length, 0);
    return block;
  };
  return {
    stage,
    cached,
    open: async () => (attachment = await QmpAttachment.open({ ...options, ...more })),
    restartDaemon: async () => (attachment = await stage.restartDaemon(more)),
    /** Fills the disk's first block with `byte`, and leaves its former contents in the cache. */
    writePastCache: (vbd: number, byte: number): void => {
      const before = cached(vbd);
      writeSync(files[vbd]!, filled(byte), 0, BLOCK_SIZE_BYTES, 0);
      expect(cached(vbd)).toEqual(before);
    },
  };
}

describe.skipIf(!hasQemu || !hasLoopDevices)("a device with old pages in the host's cache", () => {
  test.each(["libvirt", "adopted"] as const)(
    "is current from the first request of its guest on (%s)",
    async (kind) => {
      const { stage, open, writePastCache } = await startGuest(kind);
      const { client, release } = await stage.connections.acquire(stage.qmpPath);
      onTestFinished(release);
      const execute = client.execute.bind(client);
      const spy = vi.spyOn(client, "execute").mockImplementation(async (...request) => {
        if (request[0] !== "blockdev-reopen") return execute(...request);
        spy.mockRestore();
        writePastCache(0, 7);
        const answer = await execute(...request);
        await stage.io(0, "write -P 8 0 512");
        return answer;
      });
      const attachment = await open();
      await attachment.beginWindow();
      expect(await readBlock(attachment, 0, 0)).toEqual(filled(7).fill(8, 0, 512));
    },
  );

  test("is current for a check, a point, a new daemon, and after QEMU's death", async () => {
    const { stage, cached, open, restartDaemon, writePastCache } = await startGuest("libvirt");
    let attachment = await open();
    await attachment.endWindow();
    writePastCache(0, 1);
    writePastCache(1, 1);
    expect(await readBlocks(stage.folder.vbds[0]!.path, [0])).toEqual(new Map([[0, filled(1)]]));

    await attachment.points.begin();
    expect(await readBlock(attachment, 0, 0)).toEqual(filled(1));
    expect(cached(1), "a guest that uses the cache keeps it").toEqual(filled(0));

    writePastCache(0, 2);
    attachment = await restartDaemon();
    expect(cached(0)).toEqual(filled(2));

    await attachment.endWindow();
    writePastCache(0, 3);
    await stage.qemu!.kill();
    // The first attempts may still reach the socket of the dying QEMU.
    await expect.poll(() => attachment.beginWindow().then(() => attachment.isNative)).toBe(false);
    expect(await readBlock(attachment, 0, 0)).toEqual(filled(3));
  });

  test("is current for a point and a migration of a VM that is off", async () => {
    const { stage, writePastCache } = await startGuest("adopted");
    await stage.qemu!.kill();
    // If its only block with data changed, the gate would take the device for another one.
    writeFileSync(stage.folder.vbds[0]!.path, Buffer.alloc(32 * BLOCK_SIZE_BYTES, 9), {
      flag: "r+",
      flush: true,
    });
    const { alpha, beta, gamma } = await startHosts();
    const id = await alpha.create({ vbds: [{ name: "root", path: stage.folder.vbds[0]!.path }] });
    await alpha.service.domains.halt(id);
    writePastCache(0, 1);
    await alpha.protect(id, beta);
    expect((await beta.disk(id)).subarray(0, BLOCK_SIZE_BYTES)).toEqual(filled(1));
    writePastCache(0, 2);
    await alpha.migrate(id, gamma);
    expect((await gamma.disk(id)).subarray(0, BLOCK_SIZE_BYTES)).toEqual(filled(2));
  });
});
