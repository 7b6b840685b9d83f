import { expect, onTestFinished, test } from "vitest";
import { qcow2SizeOf } from "../../../../../node/data/domains/disks/qcow2-vbds.ts";
import { watchSizes } from "../../../../../node/data/domains/disks/size-watch.ts";
import { withQcow2Names } from "../../../../../protocol/qcow2-names.ts";
import { isInstalled } from "../../../../../testnet/harness/is-installed.ts";
import { until } from "../../../../../testnet/harness/waiting.ts";
import { qemuImg } from "../../../../e2e/qcow2-images.ts";
import { ID, TwoHosts } from "../../replication/two-hosts.ts";

test.skipIf(!isInstalled("qemu-img"))(
  "the vbd of an enlarged qcow2 image grows before its file does",
  async () => {
    const hosts = new TwoHosts();
    await hosts.start();
    onTestFinished(() => hosts.stop());
    const { domains, metadata, paths, parts } = hosts.alpha;
    await domains.vbds.close(ID);
    const path = paths.vbdFile(ID, "root");
    await qemuImg("create", "-f", "qcow2", path, "16M");
    const record = await domains.mine(ID);
    const before = await domains.fit({ ...record, config: withQcow2Names(record.config, ["root"]) });
    await qemuImg("resize", path, "64M");
    onTestFinished(watchSizes(parts, 10));
    const sizeBytes = await until("the disk has grown", async () => {
      const { sizeBytes } = (await metadata.domains.get(ID))!.vbds[0]!;
      return sizeBytes > before.vbds[0]!.sizeBytes ? sizeBytes : undefined;
    });
    expect(sizeBytes).toBe(qcow2SizeOf(path));
  },
);
