/** Tests from which host the network hears of a guest while it migrates. */

import { once } from "node:events";
import { createServer, type Server } from "node:net";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import type { DomainSpec, IncomingMemory, OutgoingMemory } from "../../../../node/hypervisors/hypervisor.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";
import { bootSector, HAS_ASSEMBLER, QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "./sector-guest.ts";

const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
/** The type of a RARP frame follows two addresses of 6 bytes. QEMU sends 4 bytes with the frame's length before it. */
const RARP = Buffer.from("8035", "hex");
const RARP_AT = 4 + 12;

describe.skipIf(QEMU_EXECUTABLE === undefined || !HAS_ASSEMBLER)(
  "while a guest with a network card migrates",
  () => {
    let vbds: NbdVbds;
    let spec: DomainSpec;
    let network: Server;
    /** For each QEMU in the order of their start: how often it has announced the guest. */
    let announcements: number[];
    let source: QemuHypervisor;
    let target: QemuHypervisor;
    let outgoing: OutgoingMemory;
    let incoming: IncomingMemory;

    beforeEach(async () => {
      vbds = await serveVbds([1 << 20]);
      await vbds.stores[0]!.write(0, await bootSector());
      announcements = [];
      const path = join(vbds.dir, "network");
      network = createServer((socket) => {
        const index = announcements.push(0) - 1;
        // QEMU writes each frame at once, so a piece begins with a frame.
        socket.on("data", (piece: Buffer) => {
          if (piece.subarray(RARP_AT, RARP_AT + 2).equals(RARP)) announcements[index]!++;
        });
      }).listen(path);
      await once(network, "listening");
      spec = {
        id: ID,
        name: "guest",
        memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
        vbds: vbds.vbds,
        config: JSON.stringify({ nics: [{ mac: "52:54:00:12:34:56", backend: { type: "stream", path } }] }),
      };
      const host = { executable: QEMU_EXECUTABLE!, acceleration: "tcg", kernelFolder: "" } as const;
      [source, target] = ["a", "b"].map((side) => {
        const deps = { host: { ...host, extraArguments: false }, qmp: new QmpConnections() };
        return new QemuHypervisor({ runDir: join(vbds.dir, side), ...deps });
      }) as [QemuHypervisor, QemuHypervisor];
      await source.start(spec);
      await vbds.stores[0]!.further(20);
      incoming = await target.migrateIn(spec);
      outgoing = await source.migrateOut(ID);
      void (async () => {
        for await (const chunk of outgoing.stream) await incoming.write(chunk);
      })().catch(() => undefined);
      await outgoing.freeze();
      await incoming.loaded(await outgoing.ended());
    });

    afterEach(async () => {
      await outgoing.cancel();
      for (const side of [source, target]) await side.destroy(ID);
      network.close();
      await vbds.close();
    });

    it("the destination announces it only when it runs there", async () => {
      // Each answer takes a round trip to the QEMU, which would have sent its frames before it.
      for (let i = 0; i < 50; i++) await target.status(ID);
      expect(announcements).toEqual([0, 0]);
      await target.resume(ID);
      await expect.poll(() => announcements[1], { timeout: 60_000 }).toBeGreaterThan(1);
      expect(announcements[0]).toBe(0);
    });

    it("the source announces it again if it runs on there", async () => {
      await outgoing.thaw();
      await expect.poll(() => announcements[0], { timeout: 60_000 }).toBeGreaterThan(1);
    });

    it("the source announces it again if the migration is cancelled", async () => {
      await outgoing.cancel({ mayRun: true });
      await source.resume(ID);
      await expect.poll(() => announcements[0], { timeout: 60_000 }).toBeGreaterThan(1);
      expect(announcements[1]).toBe(0);
    });
  },
);
