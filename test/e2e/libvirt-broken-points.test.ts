/** The disks of a libvirt VM change between two attempts at a recovery point. */

import { afterAll, beforeAll, describe, test } from "vitest";
import { until } from "../../testnet/harness/waiting.ts";
import { LACK, type Stage, startStage, Vm } from "./libvirt-disk-stage.ts";

describe.skipIf(LACK !== undefined)(
  `points with libvirt${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  () => {
    let stage: Stage;
    beforeAll(async () => {
      stage = await startStage();
    }, 240_000);
    afterAll(() => stage?.stop());

    test("a point arrives after a disk is detached that the other host has only heard of", async () => {
      const { alpha, beta } = stage;
      const vm = new Vm(stage, "web", [{ name: "vda", format: "qcow2" }]);
      const protect = { domain: vm.name, host: "alpha", everyMs: 3_600_000 };
      await vm.start();
      await vm.register();
      const [original] = (await vm.virsh("domblklist web")).match(/\/\S+/g)!;
      await vm.migrate(beta);
      await vm.write();
      const image = vm.firstPathOf({ name: "sdb", format: "qcow2" });
      const create = `head -c 4M /dev/urandom > ${image}.base; qemu-img create -q -f qcow2 -b ${image}.base -F raw ${image}`;
      await vm.run("sh", "-ec", create);
      await vm.virsh(`attach-disk web ${image} sdb --subdriver qcow2 --persistent`);
      // `protect` asks alpha about both disks. The point cannot begin, because the base image takes an hour.
      await beta.call("protect", { ...protect, bandwidth: [{ bytesPerSecond: 1024 }] });
      await beta.call("unprotect", { domain: vm.name });
      await vm.virsh("detach-disk web sdb --persistent");

      await beta.call("protect", protect);
      await until("a point", async () => (await beta.call("points", { domain: vm.name }))[0]?.point);
      await vm.expectWrites([original!], alpha);
    });
  },
);
