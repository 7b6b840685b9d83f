import { join } from "node:path";
import { expect, test } from "vitest";
import { QmpAttachment } from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { boot } from "../../../../../node/data/domains/guests/boot.ts";
import { DomainFolder } from "../../../../../node/hypervisors/domain-folder.ts";
import { QemuHypervisor } from "../../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import type { DomainRecord } from "../../../../../storage/metadata/records.ts";
import { QEMU_EXECUTABLE } from "../../../hypervisors/qemu/sector-guest.ts";
import { QemuStage } from "../../attachment/qmp/qemu-stage.ts";

const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";

test.skipIf(QEMU_EXECUTABLE === undefined)(
  "another program's QEMU that cannot reach Sojourn's exports is left alone, and the domain stays off",
  async () => {
    const stage = new QemuStage(QEMU_EXECUTABLE);
    const runDir = stage.qemus.path;
    const host = { executable: "", acceleration: "tcg", kernelFolder: "", extraArguments: false } as const;
    const hypervisor = new QemuHypervisor({ runDir, host, qmp: stage.connections });
    await stage.folder.begin();
    const { controlPath: qmpPath } = new DomainFolder({ runDir, id: ID });
    const socketPath = join(runDir, "unreachable");
    const options = { ...stage.options(), qmpPath, nbdSocketPath: socketPath };
    const attachment = await QmpAttachment.open(options);
    const record: DomainRecord = {
      id: ID,
      name: "guest",
      hypervisor: "qemu",
      memoryBytes: 32 << 20,
      config: JSON.stringify({ qmp: stage.qmpPath }),
      vbds: [],
      generation: 1,
      owner: "",
      state: "running",
      createdAt: 0,
    };
    try {
      await stage.startQemu({ native: true });
      const vbds = stage.folder.vbds.map(({ name, path, sizeBytes, exportName }) => {
        return { name, path, sizeBytes, exportName, socketPath };
      });
      const booted = boot(hypervisor, { record, spec: { ...record, vbds }, attachment });
      await expect(booted).rejects.toMatchObject({
        code: "HYPERVISOR_FAILED",
        message: expect.stringContaining("cannot be taken over"),
      });
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff" });
      await hypervisor.destroy(ID);
      await attachment.close();
      await stage.io(0, "write -P 1 0 4096");
    } finally {
      await attachment.close();
      await stage.remove();
    }
  },
);
