import { execFileSync } from "node:child_process";
import { statSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { readBitmaps } from "../../../../../node/data/attachment/qmp/bitmap-reader.ts";
import { QmpClient } from "../../../../../node/hypervisors/qmp/qmp-client.ts";
import { QEMU_EXECUTABLE } from "../../../hypervisors/qemu/sector-guest.ts";
import { hasQemu, QemuFolder } from "../../../hypervisors/qmp/qemu.ts";

test.skipIf(!hasQemu).each([
  ["the system's QEMU", undefined],
  ["a new QEMU", QEMU_EXECUTABLE],
])("%s takes, loads and deletes an internal snapshot while its bitmaps are read", async (_, executable) => {
  const qemus = new QemuFolder(executable);
  onTestFinished(() => qemus.remove());
  const image = join(qemus.path, "disk.qcow2");
  execFileSync("qemu-img", ["create", "-f", "qcow2", "-o", "preallocation=full", image, "1M"]);
  const qemu = await qemus.start([
    "-drive",
    `if=virtio,id=drive,file.node-name=disk,format=qcow2,file=${image}`,
  ]);
  const client = await QmpClient.connect(qemu.qmpPath);
  onTestFinished(() => client.close());
  await client.execute("block-dirty-bitmap-add", { node: "disk", name: "written", granularity: 4096 });
  await client.execute("human-monitor-command", { "command-line": 'qemu-io drive "write 8k 4k"' });

  let isRead = false;
  const source = { node: "disk", bitmaps: ["written"], sizeBytes: statSync(image).size };
  const reading = readBitmaps(client, [source], { socketFolder: qemus.path }).finally(() => (isRead = true));
  // QEMU runs commands in order, so these come between the steps of the reading.
  while (!isRead) {
    const errors = ["savevm", "loadvm", "delvm"].map((command) =>
      client.execute("human-monitor-command", { "command-line": `${command} snapshot` }),
    );
    expect(await Promise.all(errors)).toEqual(["", "", ""]);
  }
  expect((await reading).map(({ population }) => population)).toEqual([1]);
});
