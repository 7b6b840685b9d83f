/** Tests that the replica of a libvirt VM gets each write of a trip by bitmaps, whoever has tracked it. */

import { expect, onTestFinished, test } from "vitest";
import { until } from "../../testnet/harness/waiting.ts";
import { LACK, stallAt, startStage, Vm } from "./libvirt-disk-stage.ts";

test.skipIf(LACK !== undefined)(
  "a replica gets the writes from while no daemon ran, and from a move to a third host",
  async () => {
    const stage = await startStage(["alpha", "beta", "gamma"]);
    onTestFinished(() => stage.stop());
    const { cluster, alpha, beta } = stage;
    const gamma = cluster.host("gamma");
    const vm = new Vm(stage, "web", [
      { name: "vda", format: "raw" },
      { name: "vdb", format: "qcow2", hasBase: true },
    ]);
    await vm.start();
    await vm.register();
    await alpha.call("protect", { domain: "web", host: "beta", everyMs: 3_600_000 });
    await vm.expectReplica(beta);
    await vm.write();
    await alpha.stop();
    await vm.write();
    await alpha.start();
    await cluster.formed();

    const stalls = [await stallAt(alpha, "source-precopy"), await stallAt(alpha, "source-memory-copy")];
    const moved = vm.migrate(gamma);
    const ways: unknown[] = [];
    for (const stall of stalls) {
      await stall.reached();
      ways.push((await alpha.call("show", { domain: "web" })).vbdFiles?.[0]?.attachment);
      await vm.write();
      await stall.release();
    }
    await moved;
    expect(ways).toEqual(["qmp, native", "qmp, in a window"]);
    await vm.write();
    await gamma.kill9();
    await vm.write();
    await gamma.start();
    await cluster.formed();

    const report = await gamma.call("migrate", { domain: "web", to: "beta" });
    vm.host = beta;
    await vm.expectWrites();
    expect(report).toMatchObject({ rung: "bitmaps", comparedBytes: 0 });

    // A guest that is restarted while no daemon runs writes without a tracker.
    await until(
      "a point on gamma",
      async () => (await beta.call("show", { domain: "web" })).protection?.[0]?.point,
    );
    await beta.stop();
    await vm.virsh("destroy web; start web");
    await vm.write();
    await beta.start();
    await cluster.formed();
    expect(await beta.call("migrate", { domain: "web", to: "gamma" })).toMatchObject({ rung: "hashes" });
    vm.host = gamma;
    await vm.expectWrites();
  },
  600_000,
);
