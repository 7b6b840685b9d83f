import { execFileSync } from "node:child_process";
import { readFileSync, statSync } from "node:fs";
import { expect, onTestFinished, test } from "vitest";
import { NbdAttachment } from "../../../../../node/data/attachment/nbd-attachment.ts";
import { renewLength } from "../../../../../node/data/attachment/qmp/qcow2-storage.ts";
import { QmpClient } from "../../../../../node/hypervisors/qmp/qmp-client.ts";
import { nativeOptions } from "../../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { setHome, threadsOf } from "../../../../../storage/files/disk-threads.ts";
import { hasQemu, QemuFolder } from "../../../hypervisors/qmp/qemu.ts";
import { AttachmentFolder } from "../attachment-folder.ts";

const CLUSTER_BYTES = 1 << 16;
/** More than a disk has. */
const THREADS = 20;

// Makes the images external, so that each write runs on a thread.
setHome("/proc");

test.skipIf(!hasQemu)("a qcow2 image is truncated only when no write is in flight", async () => {
  const qemus = new QemuFolder();
  const folder = new AttachmentFolder(qemus.path);
  const vbd = { ...folder.vbds[0]!, isQcow2: true } as const;
  const { path, sizeBytes } = vbd;
  folder.vbds = [vbd];
  await folder.begin();
  execFileSync("qemu-img", ["create", "-f", "qcow2", path, "1M"]);
  const attachment = await NbdAttachment.open(folder.options());
  const qmp = await QmpClient.connect((await qemus.start()).qmpPath);
  const stall = Promise.withResolvers<void>();
  onTestFinished(async () => {
    stall.resolve();
    qmp.close();
    await attachment.close();
    await folder.end();
    await qemus.remove();
  });
  await qmp.execute("blockdev-add", nativeOptions("storage", { path, isDevice: false }));

  const threads = threadsOf(statSync(path));
  for (let taken = 0; taken < THREADS; taken++) void threads.run(() => stall.promise);
  const offset = 8 * CLUSTER_BYTES;
  const cluster = Buffer.alloc(CLUSTER_BYTES, 7);
  const written = attachment.store(0).write(offset, cluster);
  const renewed = renewLength(qmp, "storage", vbd, attachment);
  // QEMU runs commands in order, so `renewLength` has its answer before this one comes.
  await qmp.execute("query-status");
  expect(statSync(path).size).toBe(sizeBytes);

  stall.resolve();
  await Promise.all([written, renewed]);
  expect(statSync(path).size).toBe(offset + CLUSTER_BYTES);
  // The guest's next write is not held back.
  await attachment.store(0).write(offset + CLUSTER_BYTES, cluster);
  expect(
    readFileSync(path)
      .subarray(offset)
      .equals(Buffer.concat([cluster, cluster])),
  ).toBe(true);
});
