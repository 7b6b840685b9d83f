import { truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { activateAll } from "../../../../node/hypervisors/qmp/activation.ts";
import type { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { hasQemu, QemuFolder } from "./qemu.ts";

test.skipIf(!hasQemu)(
  "a received guest that has never run can migrate again after `activateAll`",
  async () => {
    const qemus = new QemuFolder();
    onTestFinished(() => qemus.remove());
    const start = async (name: string, ...more: string[]): Promise<QmpClient> => {
      const path = join(qemus.path, name);
      writeFileSync(path, "");
      truncateSync(path, 1 << 20);
      const disk = [
        "-blockdev",
        `file,node-name=disk,filename=${path}`,
        "-device",
        "virtio-blk-pci,drive=disk",
      ];
      const { qmpPath } = await qemus.start([...disk, ...more]);
      const { client, release } = await new QmpConnections().acquire(qmpPath);
      onTestFinished(release);
      return client;
    };
    const untilCompleted = (client: QmpClient): Promise<void> =>
      expect.poll(async () => (await client.execute("query-migrate")).status).toBe("completed");
    const [source, target] = await Promise.all([start("a"), start("b", "-incoming", "defer")]);
    const uri = `unix:${join(qemus.path, "memory")}`;
    // libvirt sets this for every incoming migration.
    const capabilities = [{ capability: "late-block-activate", state: true }];
    await target.execute("migrate-set-capabilities", { capabilities });
    await target.execute("migrate-incoming", { uri });
    await source.execute("cont");
    await source.execute("migrate", { uri });
    await untilCompleted(target);

    await activateAll(target, qemus.path);
    await activateAll(target, qemus.path);
    await target.execute("migrate", { uri: "exec:cat >/dev/null" });
    await expect.poll(async () => (await target.execute("query-status")).status).toBe("postmigrate");
  },
);
