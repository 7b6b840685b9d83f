/** Takes each setting of a libvirt disk that reaches QEMU through `create`, a recovery point, a migration and a start. */

import { readFileSync } from "node:fs";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { variants } from "../seeded.ts";
import { type Disk, LACK, type Stage, stallAt, startStage, Vm } from "./libvirt-disk-stage.ts";

const IOTUNE = "<iotune><total_iops_sec>5000</total_iops_sec><group_name>slow</group_name></iotune>";
const DISKS: readonly Omit<Disk, "format">[] = [
  { name: "vda", driver: "copy_on_read='on' cache='default' error_policy='stop' rerror_policy='stop'" },
  {
    name: "vdb",
    driver: "copy_on_read='on' iothread='1' discard='unmap' detect_zeroes='unmap'",
    more: IOTUNE,
  },
  {
    name: "vdc",
    driver: "cache='none' io='native' error_policy='report' rerror_policy='report'",
    more: IOTUNE,
  },
  { name: "vdd", driver: "cache='directsync' io='threads' discard='ignore' detect_zeroes='unmap'" },
  { name: "vde", driver: "cache='writethrough' io='io_uring' detect_zeroes='on' error_policy='enospace'" },
  {
    name: "vdf",
    driver: "cache='writeback' detect_zeroes='off' copy_on_read='off' queues='2' queue_size='128'",
  },
  {
    name: "vdg",
    driver: "cache='unsafe' error_policy='ignore' rerror_policy='ignore' ioeventfd='off' event_idx='off'",
  },
  {
    name: "vdh",
    driver: "ioeventfd='on' event_idx='on' packed='on' page_per_vq='on' ats='on' iommu='off'",
    more: "<blockio logical_block_size='4096' physical_block_size='4096'/><serial>eight</serial>",
  },
  { name: "hda", bus: "ide", driver: "copy_on_read='on'" },
  { name: "sda", bus: "scsi", driver: "discard='unmap'", more: IOTUNE },
  { name: "sdb", bus: "sata" },
  { name: "sdc", bus: "usb" },
];
const THREADS = "<iothreads><iothread id='1'/><iothread id='2'/></iothreads>";
const CACHE = "<metadata_cache><max_size unit='KiB'>2048</max_size></metadata_cache>";

function disksOf(format: string): Disk[] {
  // libvirt 9.0 ignores <iothreads> and discard_no_unref.
  const threaded = { name: "vdi", driver: "queues='2'", inDriver: THREADS };
  const images = [
    { name: "vdj", driver: "discard='unmap' discard_no_unref='on'", inDriver: CACHE },
    { name: "vdk", driver: "copy_on_read='on'", hasBase: true },
  ];
  return [...DISKS, threaded, ...(format === "qcow2" ? images : [])].map((disk) => ({ ...disk, format }));
}

/** QEMU's description of each device and the node that it uses, without names of files. */
async function settingsOf(vm: Vm): Promise<unknown[]> {
  const devices = await vm.query<{ qdev: string; inserted: Record<string, unknown> }>("query-block");
  return devices.map(({ qdev, inserted: { drv, cache, detect_zeroes, iops, group, ro } }) => {
    return { qdev, drv, cache, detect_zeroes, iops, group, ro };
  });
}

describe.skipIf(LACK !== undefined)(
  `the settings of libvirt's disks${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  () => {
    let stage: Stage;
    beforeAll(async () => {
      stage = await startStage();
    });
    afterAll(() => stage?.stop());

    test.each(variants(["qcow2", "raw"]))(
      "are kept for %s, and so are the guest's writes",
      async (format) => {
        const { alpha, beta } = stage;
        const vm = new Vm(stage, format, disksOf(format));
        await vm.start();
        const settings = await settingsOf(vm);
        const expectUnchanged = async (): Promise<void> => {
          await vm.untilRestored();
          expect(await settingsOf(vm)).toEqual(settings);
          await vm.write();
          await vm.expectWrites();
        };
        await vm.register();
        await expectUnchanged();

        await alpha.call("protect", { domain: vm.name, host: "beta", everyMs: 3_600_000 });
        await vm.expectReplica(beta);
        await expectUnchanged();

        const stall = await stallAt(alpha, "source-memory-copy");
        const moved = vm.migrate(beta);
        await Promise.race([stall.reached(), moved]);
        await vm.write();
        // vdd ignores discards, also on our export.
        const discard = 'qemu-io -d /machine/peripheral/ua-vdd/virtio-backend "discard 0 1M"';
        await vm.virsh(`qemu-monitor-command ${vm.name} --hmp '${discard}'`);
        await stall.release();
        await moved;
        await expectUnchanged();
        expect(readFileSync(beta.logPath, "utf8")).not.toContain("could not be connected in advance");

        // The arguments of the second monitor stay in the running machine only, and work for its next QEMU too.
        expect(await vm.virsh(`dumpxml --inactive ${vm.name}`)).not.toContain("qemu:");
        await vm.virsh(`managedsave ${vm.name}; start ${vm.name}`);
        await expectUnchanged();

        await beta.call("destroy", { domain: vm.name });
        await beta.call("start", { domain: vm.name });
        await expectUnchanged();
        await beta.call("destroy", { domain: vm.name });
      },
    );
  },
);
