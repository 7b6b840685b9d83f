/** Switches a disk whose queues lie in several iothreads to our export and back, while all its queues are busy. */

import { expect, onTestFinished, test } from "vitest";
import { libvirtHolding } from "../../../../../node/data/attachment/qmp/libvirt-holder.ts";
import { QmpAttachment } from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { nativeOptions } from "../../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { QEMU_EXECUTABLE } from "../../../hypervisors/qemu/sector-guest.ts";
import { BusyQueues, idleMachine, QUEUES, SLOT } from "./busy-queues.ts";
import { QemuStage } from "./qemu-stage.ts";

const POINTS = Number(process.env.POINTS ?? 5);

test.skipIf(QEMU_EXECUTABLE === undefined)(
  "a busy disk with several iothreads survives recovery points",
  async () => {
    const stage = new QemuStage(QEMU_EXECUTABLE);
    await stage.folder.begin();
    onTestFinished(() => stage.remove());
    const options = stage.options();
    const threads = Array.from({ length: QUEUES }, (_, index) => `thread${index}`);
    const mapped = {
      addr: `${SLOT}`,
      "num-queues": QUEUES,
      "iothread-vq-mapping": threads.map((iothread) => ({ iothread })),
    };
    const args = options.vbds.flatMap(({ path }, index) => {
      const drive = `libvirt-${index + 1}-storage`;
      const device = {
        driver: "virtio-blk-pci",
        id: `vbd${index}-device`,
        drive,
        ...(index === 0 && mapped),
      };
      return [
        "-blockdev",
        JSON.stringify(nativeOptions(drive, { path, isDevice: false })),
        "-device",
        JSON.stringify(device),
      ];
    });
    stage.qemu = await stage.qemus.start(
      [
        ...idleMachine(stage.qemus.path),
        ...threads.flatMap((id) => ["-object", `iothread,id=${id}`]),
        ...args,
      ],
      { qmpPath: stage.qmpPath },
    );
    const { client } = await stage.connections.acquire(stage.qmpPath);
    await client.execute("cont");
    const sockets = async () => ({ folder: options.socketFolder, exports: options.nbdSocketPath });
    const holding = libvirtHolding({ ...options, sockets, formats: async () => new Map() });
    const attachment = await QmpAttachment.open({ ...options, holding });
    onTestFinished(() => stage.qemu!.kill().then(() => attachment.close()));
    await attachment.endWindow();
    await stage.beginGeneration();
    const queues = new BusyQueues(stage.qemus.path);
    const running = queues.run();
    const untilAllHaveWritten = () => {
      const before = [...queues.rounds];
      const have = () => queues.rounds.every((rounds, queue) => rounds > before[queue]! + 1);
      return expect.poll(have, { interval: 2, timeout: 30_000 }).toBe(true);
    };
    const switchOften = async () => {
      for (let point = 0; point < POINTS; point++) {
        await untilAllHaveWritten();
        await attachment.points.begin();
        await untilAllHaveWritten();
        await attachment.points.end();
      }
    };
    await Promise.all([running, switchOften().finally(() => queues.stop())]);
    await attachment.beginWindow();
    expect([...attachment.written()[0]!]).toEqual(BusyQueues.blocks);
  },
);
