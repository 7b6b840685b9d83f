/** Tests QEMUs that an earlier version of Sojourn has received, and that crash when their guest reboots. */

import { accessSync, constants } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";
import {
  bootSector,
  HAS_ASSEMBLER,
  QEMU_EXECUTABLE,
  SECTOR_GUEST_MEMORY_BYTES,
  tellToReset,
  tellToUnplug,
} from "./sector-guest.ts";

const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const MIB = 1 << 20;

describe.skipIf(QEMU_EXECUTABLE === undefined || !HAS_ASSEMBLER)(
  "after a migration to an earlier version",
  () => {
    let vbds: NbdVbds;
    let spec: DomainSpec;
    let hypervisor: QemuHypervisor;
    let folder: DomainFolder;
    let ends: (() => void)[];

    beforeEach(async () => {
      vbds = await serveVbds([MIB]);
      await vbds.stores[0]!.write(0, await bootSector({ isBusy: true }));
      spec = {
        id: ID,
        name: "guest",
        memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
        vbds: vbds.vbds,
        config: JSON.stringify({ nics: [{ mac: "52:54:00:12:34:56", backend: { type: "user" } }] }),
      };
      folder = new DomainFolder({ runDir: join(vbds.dir, "b"), id: ID });
      ends = [];
    });

    afterEach(async () => {
      await hypervisor.destroy(ID);
      await vbds.close();
    });

    function open(side: string, qmp = new QmpConnections()): QemuHypervisor {
      const host = { executable: QEMU_EXECUTABLE!, acceleration: "tcg", kernelFolder: vbds.dir } as const;
      return new QemuHypervisor({
        runDir: join(vbds.dir, side),
        host: { ...host, extraArguments: false },
        qmp,
        onEnd: () => {
          for (const resolve of ends.splice(0)) resolve();
        },
      });
    }

    /** Moves a guest. `rounds`: how often its new QEMU announces it; earlier versions of Sojourn chose 0. */
    async function move(rounds: number): Promise<void> {
      const source = open("a");
      await source.start(spec);
      await vbds.stores[0]!.further(20);
      const qmp = new QmpConnections();
      const earlier = open("b", qmp);
      const incoming = await earlier.migrateIn(spec);
      const { client } = await qmp.acquire(folder.controlPath);
      await client.execute("migrate-set-parameters", { "announce-rounds": rounds });
      const outgoing = await source.migrateOut(ID);
      const pumped = (async () => {
        for await (const chunk of outgoing.stream) await incoming.write(chunk);
      })();
      await outgoing.freeze();
      await incoming.loaded(await outgoing.ended());
      await earlier.resume(ID);
      await outgoing.cancel();
      await pumped;
      await source.destroy(ID);
      // A QEMU serves one connection at a time, and the next daemon needs it.
      client.close();
      hypervisor = open("b");
      await vbds.stores[0]!.further(20);
    }

    /** Resolves when the guest or its QEMU has ended, after `work`. */
    async function ended(work: () => Promise<void> | void): Promise<void> {
      const end = new Promise<void>((resolve) => ends.push(resolve));
      await work();
      await end;
    }

    /** Waits until the hypervisor has looked for the fault, which it does after it has connected. */
    async function known(): Promise<void> {
      await expect.poll(() => hypervisor.status(ID)).toEqual({ state: "running", endsAtReboot: true });
    }

    it("a guest that wants to reboot is stopped, and waits for a new QEMU, which has no fault", async () => {
      await move(0);
      await known();
      await ended(() => tellToReset(folder.serialPath));
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff", holdsDisks: true, isRebooting: true });
      await hypervisor.start(spec);
      await vbds.stores[0]!.further(20);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
    });

    it("a guest that powers off is off", async () => {
      await move(0);
      await known();
      await hypervisor.shutdown(ID);
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff" });
    });

    it("if the guest's driver resets the card, QEMU ends, and the guest waits for a new one", async ({
      skip,
    }) => {
      skip(!canReadKernelLog(), "the kernel's log cannot be read");
      await move(0);
      await known();
      await ended(() => tellToUnplug(folder.serialPath));
      await expect.poll(() => hypervisor.status(ID)).toMatchObject({ state: "crashed", isRebooting: true });
    });

    it("a QEMU with the fault that ends for another reason has crashed", async () => {
      await move(0);
      await known();
      const { pid } = await hypervisor.inspect(ID);
      await ended(() => void process.kill(Number(pid), "SIGSEGV"));
      await expect
        .poll(() => hypervisor.status(ID))
        .toEqual({ state: "crashed", detail: expect.any(String) });
    });

    it("a guest that was received with an announcement has no fault", async () => {
      await move(1);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
      await tellToReset(folder.serialPath);
      await vbds.stores[0]!.further(200);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
    });
  },
);

function canReadKernelLog(): boolean {
  try {
    accessSync("/dev/kmsg", constants.R_OK);
    return true;
  } catch {
    return false;
  }
}
