import { existsSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { QmpAttachment } from "../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { qdisksOf, qmpArguments, XenQdisks } from "../../../../node/hypervisors/xen/xen-qdisks.ts";
import { createLog } from "../../../../node/system/log.ts";
import { AttachmentFolder } from "../../data/attachment/attachment-folder.ts";
import { hasQemu, type Qemu, QemuFolder } from "../qmp/qemu.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const CONFIG = JSON.stringify({ backend: "qdisk" });
const VDEVS = ["xvda", "xvdb"];

describe.skipIf(!hasQemu)("if a QEMU of Xen serves a domain's vbds", () => {
  let qemus: QemuFolder;
  let folder: AttachmentFolder;
  let connections: QmpConnections;
  let attachment: QmpAttachment;
  let disks: XenQdisks;

  beforeEach(async () => {
    qemus = new QemuFolder();
    folder = new AttachmentFolder(qemus.path);
    connections = new QmpConnections();
    await folder.begin();
    const { vbds, nbdSocketPath } = folder;
    const found = qdisksOf({ id: ID, config: CONFIG, vbds }, qemus.path)!;
    const log = createLog({ level: "warn", sink: () => undefined });
    attachment = await QmpAttachment.open({
      ...folder.options(),
      ...found,
      connections,
      log,
      nbdSocketPath,
      socketFolder: qemus.path,
    });
    const attached = vbds.map((vbd) => ({ ...vbd, socketPath: nbdSocketPath }));
    const domain = { id: ID, vbds: attached, config: parseXenConfig(CONFIG) };
    disks = new XenQdisks(domain, connections, qemus.path);
    await disks.attach();
  });
  afterEach(async () => {
    await attachment.close();
    await disks.detach();
    await folder.end();
    await qemus.remove();
  });

  /**
   * Starts a QEMU that looks like the one that Xen starts for disks of the kind `qdisk`: its nodes have the names of
   * the guest's disks, are directly on the files, and use iothreads.
   */
  function startQemu(): Promise<Qemu> {
    const args = VDEVS.flatMap((vdev, index) => {
      const filename = join(qemus.path, ID, "begin", folder.vbds[index]!.name);
      const file = { driver: "file", filename, locking: "off", discard: "unmap" };
      const node = { driver: "raw", "node-name": `${vdev}-raw`, discard: "unmap", file };
      return [
        ...["-object", `iothread,id=${vdev}`, "-blockdev", JSON.stringify(node)],
        ...["-device", `virtio-blk-pci,id=${vdev}-device,drive=${vdev}-raw,iothread=${vdev}`],
      ];
    });
    const qmpPath = /^unix:([^,]*),server=on,wait=off$/.exec(qmpArguments(ID, qemus.path)[1]!)![1]!;
    return qemus.start(args, { qmpPath });
  }

  it("a domain's qdisks are switched to Sojourn's exports before it runs, and tracked from then on", async () => {
    const qemu = await startQemu();
    await attachment.endWindow();
    // Before QEMU uses Sojourn's exports, only the hypervisor adapter can find it, not the attachment.
    expect(attachment.isNative).toBe(false);
    await disks.switchToExports();
    const { client, release } = await connections.acquire(
      qdisksOf({ id: ID, config: CONFIG, vbds: [] }, qemus.path)!.qmpPath,
    );
    await qemu.io(client, "xvda-device", "write -P 7 4096 4096");
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    await qemu.io(client, "xvdb-device", "write -P 8 8192 4096");
    await attachment.beginWindow();
    expect(attachment.startRounds()).toMatchObject([
      { written: { population: 1 } },
      { written: { population: 1 } },
    ]);
    expect(attachment.written().map((written) => [...written])).toEqual([[1], [2]]);
    expect(attachment.untrusted()).toEqual([undefined, undefined]);
    release();
  });

  it("a domain's qdisks cannot be opened by a second QEMU while the domain has them", async () => {
    await startQemu();
    await disks.switchToExports();
    await expect(startQemu()).rejects.toThrow(/No such file or directory/);
  });

  it("a domain's qdisks can be taken from a QEMU that still waits for an export", async () => {
    await startQemu();
    await disks.switchToExports();
    expect(disks.describe().disk0).toMatch(/^xvda-raw \(QEMU, process \d+\)$/);
    await folder.server.stop();
    await disks.detach();
    expect(disks.areThere).toBe(false);
    expect(existsSync(join(qemus.path, ID))).toBe(false);
    expect(disks.describe().disk0).toBe("xvda-raw (its QEMU is gone)");
  });
});
