import { execFileSync } from "node:child_process";
import { rmSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { QmpAttachment } from "../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { isAllocated } from "../../../../storage/files/full-allocation.ts";
import { VBD_BYTES } from "../../../contract/attachment.contract.ts";
import { lackFor, SmallDisk } from "../../../small-disk.ts";
import { hasQemu } from "../../hypervisors/qmp/qemu.ts";
import { QemuStage } from "./qmp/qemu-stage.ts";

const lacks = hasQemu ? lackFor("ext4") : "QEMU";

describe.skipIf(lacks !== undefined)(
  `on a disk that can become full${lacks === undefined ? "" : ` (needs ${lacks})`}`,
  () => {
    let disk: SmallDisk;
    let stage: QemuStage;
    let attachment: QmpAttachment;

    beforeEach(async () => {
      disk = new SmallDisk("ext4");
      stage = new QemuStage();
      stage.folder.vbds = stage.folder.vbds.map((vbd) => ({ ...vbd, path: join(disk.path, vbd.name) }));
      await stage.folder.begin();
    });
    afterEach(async () => {
      await attachment.close();
      await stage.remove();
      disk.remove();
    });

    async function begin(): Promise<void> {
      attachment = await QmpAttachment.open({ ...stage.options(), allocatesFiles: true });
      await stage.startQemu();
      await attachment.endWindow();
    }

    test("QEMU uses a vbd's file directly only while all of the file's space is allocated", async () => {
      await begin();
      expect(attachment.way).toBe("qmp, native");
      expect(stage.folder.vbds.every(isAllocated)).toBe(true);
      await stage.io(0, `discard 0 ${VBD_BYTES}`);
      disk.fill();
      for (const vbd of [0, 1]) await stage.io(vbd, `write -P 7 0 ${VBD_BYTES}`);
      for (const { path } of stage.folder.vbds) execFileSync("sync", [path]);
      // During a window (the time in which the disks go through Sojourn's own server), the guest's discards free
      // space on the file system. Before the window can end, this space must be allocated again.
      await attachment.beginWindow();
      await stage.io(0, `discard 0 ${VBD_BYTES}`);
      expect(stage.folder.vbds.map(isAllocated)).toEqual([false, true]);
      await attachment.endWindow();
      expect(attachment.isNative).toBe(false);
      rmSync(join(disk.path, "ballast"));
      await attachment.endWindow();
      expect(attachment.isNative).toBe(true);
      expect(stage.folder.vbds.every(isAllocated)).toBe(true);
    });

    test("QEMU stays on Sojourn's exports, with a warning, until there is space for all that the guest can write", async () => {
      const ballast = disk.fill(VBD_BYTES);
      await begin();
      const reason =
        /the guest may still write 8MiB to the file system of .*disk0, which has only .*: free space/;
      expect(attachment.way).toMatch(/^qmp, in a window \(/);
      expect(attachment.way).toMatch(reason);
      expect(stage.warnings.filter((line) => reason.test(line))).toHaveLength(1);
      await attachment.harvest();
      expect(attachment.isNative).toBe(false);
      rmSync(ballast);
      await attachment.harvest();
      expect(attachment.way).toBe("qmp, native");
    });
  },
);
