/**
 * Tests that the disks of an arriving libvirt guest can be connected before the load, also in the QEMU that is installed.
 * The libvirt hosts of the other tests have only newer ones.
 */

import { execFileSync, spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import {
  connectSecondMonitor,
  withSecondMonitor,
} from "../../../../node/hypervisors/libvirt/second-monitor.ts";
import { connectImages, prepareVbds } from "../../../../node/hypervisors/qmp/libvirt-switch.ts";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { serveVbds } from "../../test-guest/nbd-vbds.ts";

const MIB = 1 << 20;
const QEMU = "qemu-system-x86_64";
const MONITOR = withSecondMonitor("<domain/>").match(/(?<=value=')[^']*/g)!;
const DISKS = [
  { format: "raw", device: "virtio-blk-pci" },
  { format: "qcow2", device: "virtio-blk-pci" },
  { format: "raw", device: "scsi-hd" },
];

/** Starts a QEMU without a guest, whose disks are the files with this prefix. Its block nodes have libvirt's names. */
async function start(prefix: string, ...more: string[]) {
  const disks = DISKS.flatMap(({ format, device }, index) => {
    const node = `libvirt-${index}`;
    const path = `${prefix}${index}`;
    execFileSync("qemu-img", ["create", "-q", "-f", format, path, "1M"]);
    return [
      ...["-blockdev", `file,node-name=${node}-storage,filename=${path},auto-read-only=on`],
      ...["-blockdev", `${format},node-name=${node}-format,file=${node}-storage`],
      ...["-device", `${device},id=disk${index},drive=${node}-format`],
    ];
  });
  const machine =
    "-nodefaults -display none -m 16 -S -object iothread,id=io -device virtio-scsi-pci,iothread=io";
  const control = ["-qmp", `unix:${prefix}.qmp,server=on,wait=off`];
  const qemu = spawn(QEMU, [...machine.split(" "), ...disks, ...control, ...more], { stdio: "ignore" });
  onTestFinished(() => void qemu.kill("SIGKILL"));
  const client = await until("QEMU answers", () => QmpClient.connect(`${prefix}.qmp`).catch(() => undefined));
  onTestFinished(() => client.close());
  return { client, pid: qemu.pid! };
}

test.runIf(process.getuid?.() === 0 && isInstalled(QEMU) && isInstalled("qemu-img"))(
  "a guest whose disks were connected before its load writes to our exports",
  async () => {
    const served = await serveVbds([MIB, 2 * MIB, MIB]);
    onTestFinished(() => served.close());
    const [from, to, uri] = [join(served.dir, "from"), join(served.dir, "to"), `unix:${served.dir}/memory`];
    const [source, target] = await Promise.all([start(from), start(to, "-incoming", uri, ...MONITOR)]);
    await served.stores[1]!.write(0, readFileSync(`${to}1`));
    const vbds = served.vbds.map((vbd, index) => {
      return {
        ...vbd,
        path: `${to}${index}`,
        ...(DISKS[index]!.format === "qcow2" && { isQcow2: true as const }),
      };
    });
    const requests = (): number[] => served.stores.map((store) => store.requests);
    const before = requests();

    const monitor = await connectSecondMonitor(target.pid, "");
    const images = await prepareVbds(monitor, vbds, { socketPath: vbds[0]!.socketPath, formats: new Map() });
    monitor.close();
    await source.client.execute("migrate", { uri });
    await expect.poll(async () => (await target.client.execute("query-status")).status).not.toBe("inmigrate");
    // Our exports answer nothing until the load has ended.
    expect(requests()).toEqual(before);
    await connectImages(target.client, images);
    await target.client.execute("cont");

    for (const { qdev } of await target.client.execute("query-block")) {
      for (const command of ["write -P 77 0 4k", "flush"])
        await target.client.execute("human-monitor-command", {
          "command-line": `qemu-io -d ${qdev} "${command}"`,
        });
    }
    for (const [index, store] of served.stores.entries()) {
      const bytes = Buffer.alloc(store.sizeBytes);
      await store.read(0, bytes);
      const written = Buffer.alloc(4096, 77);
      expect([bytes.includes(written), readFileSync(`${to}${index}`).includes(written)]).toEqual([
        true,
        false,
      ]);
    }
  },
);
