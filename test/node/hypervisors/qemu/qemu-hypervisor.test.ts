import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, readFile, rm } from "node:fs/promises";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it, onTestFinished } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec, Hypervisor } from "../../../../node/hypervisors/hypervisor.ts";
import { traitsOf } from "../../../../node/hypervisors/kinds.ts";
import { qemuArguments } from "../../../../node/hypervisors/qemu/command-line.ts";
import {
  parseQemuConfig,
  type QemuHostOptions,
  withProcessor,
} from "../../../../node/hypervisors/qemu/config.ts";
import { withBalloon } from "../../../../node/hypervisors/qemu/new-machine.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { frameHead } from "../../../../node/hypervisors/stream-frames.ts";
import { busyImage, untilBooted, untilChecked } from "../../../../testnet/bench/busy-guest.ts";
import { describeHypervisor } from "../../../contract/hypervisor.contract.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";
import {
  bootSector,
  HAS_ASSEMBLER,
  QEMU_EXECUTABLE,
  SECTOR_GUEST_MEMORY_BYTES,
  saidBy,
  tellToReset,
  tellToUnplug,
} from "./sector-guest.ts";

const MIB = 1 << 20;
const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const MAC = "52:54:00:12:34:56";
const canRun = QEMU_EXECUTABLE !== undefined && HAS_ASSEMBLER;

function hostOptions(vbds: NbdVbds, executable = QEMU_EXECUTABLE ?? ""): QemuHostOptions {
  return { executable, acceleration: "tcg", kernelFolder: vbds.dir, extraArguments: false };
}

function theirFolder({ dir }: NbdVbds): DomainFolder {
  return new DomainFolder({ runDir: dir, id: "theirs" });
}

async function serveBootable(): Promise<NbdVbds> {
  const vbds = await serveVbds([MIB, MIB + 512]);
  await vbds.stores[0]!.write(0, await bootSector({ isBusy: true }));
  return vbds;
}

describe.skipIf(!canRun)("with QEMU 9 or newer and an assembler", () => {
  describeHypervisor("qemu", async () => {
    const vbds = await serveBootable();
    const spec = {
      id: ID,
      name: "guest",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      config: JSON.stringify({ nics: [{ mac: MAC, backend: { type: "user" } }] }),
      vbds: vbds.vbds,
    };
    const qmp = new QmpConnections();
    const host = hostOptions(vbds);
    /** Tells the guest something, and waits until it has printed that it did it. */
    const happen = async (
      hypervisor: Hypervisor,
      { tell, sign }: { tell(serialPath: string): Promise<void>; sign: "boots" | "unplugged" },
    ): Promise<void> => {
      const serial = String((await hypervisor.inspect(ID)).consolePath);
      const log = join(serial, "..", "console.log");
      const { [sign]: before } = await saidBy(log);
      await tell(serial);
      while ((await saidBy(log))[sign] === before)
        expect((await hypervisor.status(ID)).state).toBe("running");
    };
    return {
      spec,
      open: (side) => {
        const { dir, guestSockets } = vbds;
        return new QemuHypervisor({ runDir: join(dir, side), host, qmp, guestSockets });
      },
      works: () => vbds.stores[0]!.further(20),
      requests: () => vbds.stores.reduce((sum, store) => sum + store.requests, 0),
      faults: async (hypervisor) => {
        const { consolePath } = await hypervisor.inspect(ID);
        const log = join(String(consolePath), "..", "console.log");
        const before = await saidBy(log);
        // The guest checks its data in rounds. Wait for the end of the present round and of a complete one after it.
        while ((await saidBy(log)).rounds < before.rounds + 2) await vbds.stores[0]!.further(20);
        const { faults } = await saidBy(log);
        return faults === 0 ? [] : [`${faults} sectors or pages were not as written`];
      },
      kill: async (hypervisor) => {
        const { pid } = await hypervisor.inspect(ID);
        process.kill(Number(pid), "SIGKILL");
        while ((await hypervisor.status(ID)).state !== "crashed") await new Promise(setImmediate);
      },
      incidents: {
        "its network card is unplugged": (each) => happen(each, { tell: tellToUnplug, sign: "unplugged" }),
        "it reboots": (each) => happen(each, { tell: tellToReset, sign: "boots" }),
      },
      close: () => vbds.close(),
    };
  });

  describe("while a host runs a QEMU domain", () => {
    let vbds: NbdVbds;
    let hypervisor: QemuHypervisor;

    beforeEach(async () => {
      vbds = await serveBootable();
      hypervisor = new QemuHypervisor({
        runDir: join(vbds.dir, "a"),
        host: hostOptions(vbds),
        qmp: new QmpConnections(),
      });
    });

    afterEach(async () => {
      await hypervisor.destroy(ID);
      await vbds.close();
    });

    function specOf(config: Record<string, unknown>): DomainSpec {
      const memoryBytes = SECTOR_GUEST_MEMORY_BYTES;
      return { id: ID, name: "guest", memoryBytes, config: JSON.stringify(config), vbds: vbds.vbds };
    }

    function start(config: Record<string, unknown>): Promise<void> {
      return hypervisor.start(specOf(config));
    }

    it("a generation ID that QEMU has made up travels with the VM, and changes when it goes back in time", async () => {
      const host = { ...hostOptions(vbds), extraArguments: true };
      hypervisor = new QemuHypervisor({ runDir: join(vbds.dir, "a"), host, qmp: new QmpConnections() });
      const spec = specOf({ arguments: ["-device", "vmgenid,guid=auto"] });
      await hypervisor.start(spec);
      const config = await hypervisor.survey(spec);
      expect(config).toMatch(/"vmgenid,guid=[\da-f-]{36}"/);
      await hypervisor.destroy(ID);
      const renewed = traitsOf("qemu").withNewGenerationId(config);
      expect(renewed).not.toBe(config);
      await hypervisor.start({ ...spec, config: renewed });
      expect(await hypervisor.survey(spec)).toBe(renewed);
    });

    /** Starts a QEMU in the way that another program would, with a guest that works. */
    async function startTheirs(): Promise<{ controlPath: string; process: ChildProcess }> {
      const folder = theirFolder(vbds);
      await mkdir(folder.path);
      const mode = "boot";
      const args = qemuArguments(specOf({}), parseQemuConfig("{}"), {
        folder,
        host: hostOptions(vbds),
        mode,
      });
      const child = spawn(QEMU_EXECUTABLE ?? "", args, { stdio: "ignore" });
      onTestFinished(() => void child.kill("SIGKILL"));
      await vbds.stores[0]!.further(20);
      return { controlPath: folder.controlPath, process: child };
    }

    it("a QEMU domain goes on where it was after the NBD server of its disks has restarted", async () => {
      await start({});
      await vbds.stores[0]!.further(20);
      await vbds.restart();
      await vbds.stores[0]!.further(20);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
    });

    it("a QEMU that another program started can be taken over, and migrated to a QEMU of Sojourn", async () => {
      const theirs = await startTheirs();
      const exited = once(theirs.process, "exit");
      const spec = specOf({ qmp: theirs.controlPath });
      expect(hypervisor.adopts(spec.config)).toBe(true);
      await hypervisor.adopt(spec);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
      const target = new QemuHypervisor({
        runDir: join(vbds.dir, "b"),
        host: hostOptions(vbds),
        qmp: new QmpConnections(),
      });
      const incoming = await target.migrateIn(spec);
      const outgoing = await hypervisor.migrateOut(ID);
      const pumped = (async () => {
        for await (const chunk of outgoing.stream) await incoming.write(chunk);
      })();
      await outgoing.freeze();
      await incoming.loaded(await outgoing.ended());
      await target.resume(ID);
      await outgoing.cancel();
      await pumped;
      await hypervisor.destroy(ID);
      await exited;
      await vbds.stores[0]!.further(20);
      expect(await target.status(ID)).toEqual({ state: "running" });
      await target.destroy(ID);
    });

    it("the processor of a new QEMU domain has everything that programs for x86-64-v2 need", async () => {
      const qmp = new QmpConnections();
      hypervisor = new QemuHypervisor({ runDir: join(vbds.dir, "a"), host: hostOptions(vbds), qmp });
      await start(JSON.parse(withProcessor("{}", "x64")));
      const { client } = await qmp.acquire(
        new DomainFolder({ runDir: join(vbds.dir, "a"), id: ID }).controlPath,
      );
      const [cpu] = await client.execute("query-cpus-fast");
      const path = cpu!["qom-path"];
      const needed = ["cx16", "lahf-lm", "popcnt", "pni", "sse4.1", "sse4.2", "ssse3"];
      for (const property of needed) {
        expect([property, await client.execute("qom-get", { path, property })]).toEqual([property, true]);
      }
      const property = "unavailable-features";
      expect(await client.execute("qom-get", { path, property })).toEqual([]);
    });

    it("the balloon of a new VM reports free pages", async () => {
      const qmp = new QmpConnections();
      const runDir = join(vbds.dir, "a");
      hypervisor = new QemuHypervisor({ runDir, host: hostOptions(vbds), qmp });
      await start(JSON.parse(withBalloon("{}")));
      const { client } = await qmp.acquire(new DomainFolder({ runDir, id: ID }).controlPath);
      expect(await client.execute("qom-get", { path: "balloon", property: "free-page-reporting" })).toBe(
        true,
      );
    });

    it("a QEMU domain has crashed when its guest's kernel reports a panic", async () => {
      const qmp = new QmpConnections();
      const ended = Promise.withResolvers<string>();
      const options = { runDir: join(vbds.dir, "a"), host: hostOptions(vbds), qmp, onEnd: ended.resolve };
      hypervisor = new QemuHypervisor(options);
      await start({});
      const { controlPath } = new DomainFolder({ runDir: join(vbds.dir, "a"), id: ID });
      const { client } = await qmp.acquire(controlPath);
      // Report a panic, as the pvpanic driver in the guest's kernel does.
      await client.execute("human-monitor-command", { "command-line": "o /b 0x505 1" });
      expect(await ended.promise).toBe(ID);
      expect(await hypervisor.status(ID)).toMatchObject({
        state: "crashed",
        detail: expect.stringContaining("panicked"),
      });
    });

    it("a QEMU domain that powers off during its migration ends the migration, and is off", async () => {
      const qmp = new QmpConnections();
      hypervisor = new QemuHypervisor({ runDir: join(vbds.dir, "a"), host: hostOptions(vbds), qmp });
      await start({});
      await vbds.stores[0]!.further(20);
      const outgoing = await hypervisor.migrateOut(ID);
      const read = (async () => {
        for await (const _ of outgoing.stream);
      })();
      const { client } = await qmp.acquire(
        new DomainFolder({ runDir: join(vbds.dir, "a"), id: ID }).controlPath,
      );
      await client.execute("system_powerdown");
      await expect(read).rejects.toMatchObject({ detail: { reason: "the guest powered off" } });
      await expect(outgoing.freeze()).rejects.toMatchObject({ detail: { reason: "the guest powered off" } });
      await outgoing.cancel();
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff", holdsDisks: true });
    });

    it("a QEMU domain runs on after 20 migrations that were cancelled as soon as they had begun", async () => {
      await start({});
      await vbds.stores[0]!.further(20);
      for (let attempt = 0; attempt < 20; attempt++) await (await hypervisor.migrateOut(ID)).cancel();
      await vbds.stores[0]!.further(20);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
    });

    it("QEMU sends the changes of a busy guest's pages, and has no cache after a cancel", async () => {
      const qmp = new QmpConnections();
      const hostIn = (runDir: string) =>
        [
          new QemuHypervisor({ runDir, host: hostOptions(vbds), qmp }),
          new DomainFolder({ runDir, id: ID }),
        ] as const;
      const [[source, here], [target, there]] = [hostIn(join(vbds.dir, "a")), hostIn(join(vbds.dir, "t"))];
      const work = { hotBytes: 12 * MIB, bytesPerSecond: 120 * MIB, changes: "8 bytes" } as const;
      await vbds.stores[0]!.write(0, await readFile((await busyImage(vbds.dir, work)).image));
      await source.start(specOf({}));
      await untilBooted(here.consoleLogPath);
      const { client } = await qmp.acquire(here.controlPath);
      try {
        const incoming = await target.migrateIn(specOf({}));
        const outgoing = await source.migrateOut(ID, { cacheBytesMax: 48 * MIB });
        // Hold each of the first two passes up, until the guest has rewritten all its pages.
        const halts = [0.5, 1.5].map((passes) => passes * work.hotBytes);
        let sentBytes = 0;
        const pumped = (async () => {
          for await (const chunk of outgoing.stream) {
            sentBytes += chunk.length;
            await incoming.write(chunk);
            if (sentBytes > (halts[0] ?? Infinity))
              await untilChecked(here.consoleLogPath).then(() => halts.shift());
          }
        })();
        const comparedPages = async () => (await client.execute("query-migrate"))["xbzrle-cache"]?.pages;
        await expect.poll(comparedPages).toBeGreaterThan(2000);
        await outgoing.freeze();
        await incoming.loaded(await outgoing.ended());
        await outgoing.cancel({ mayRun: true });
        await pumped;
        expect(await client.execute("query-migrate-capabilities" as "query-migrate")).toContainEqual({
          capability: "xbzrle",
          state: false,
        });
        await source.destroy(ID);
        await target.resume(ID);
        await untilChecked(there.consoleLogPath);
      } finally {
        await target.destroy(ID);
      }
    });

    it("an idle guest is stopped for a moment when its memory was copied, and then not before the freeze", async () => {
      const qmp = new QmpConnections();
      const host = hostOptions(vbds);
      const [source, target] = ["s", "t"].map(
        (side) => new QemuHypervisor({ runDir: join(vbds.dir, side), host, qmp }),
      ) as [QemuHypervisor, QemuHypervisor];
      // Erase the boot sector. The firmware then finds nothing to boot, and waits.
      await vbds.stores[0]!.write(0, new Uint8Array(512));
      const spec = specOf({});
      await source.start(spec);
      const { client } = await qmp.acquire(
        new DomainFolder({ runDir: join(vbds.dir, "s"), id: ID }).controlPath,
      );
      const turns = Promise.all([client.nextEvent("STOP"), client.nextEvent("RESUME")]);
      try {
        const incoming = await target.migrateIn(spec);
        const outgoing = await source.migrateOut(ID);
        const pumped = (async () => {
          for await (const chunk of outgoing.stream) await incoming.write(chunk);
        })();
        const [stopped, resumed] = await turns;
        // The stop lasts 100 ms, and several commands to QEMU. Those take long on busy cores.
        expect(resumed.timestampMs - stopped.timestampMs).toBeLessThan(1_000);
        for (let question = 0; question < 50; question++) {
          expect((await client.execute("query-migrate")).status).toMatch(/^(?:completed|cancell)/);
        }
        await outgoing.freeze();
        await incoming.loaded(await outgoing.ended());
        await outgoing.cancel();
        await pumped;
      } finally {
        for (const side of [source, target]) await side.destroy(ID);
      }
    });

    it("an idle guest whose memory was copied runs on when its migration is cancelled", async () => {
      await vbds.stores[0]!.write(0, new Uint8Array(512));
      await hypervisor.start(specOf({}));
      const outgoing = await hypervisor.migrateOut(ID);
      let given = Buffer.alloc(0);
      const whole = frameHead("whole");
      for await (const chunk of outgoing.stream) {
        given = Buffer.concat([given.subarray(-whole.length), chunk]);
        if (given.subarray(-whole.length).equals(whole)) break;
      }
      await outgoing.cancel();
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
    });

    it("an incoming QEMU domain that is discarded while its stream begins again leaves no QEMU behind", async () => {
      const memory = await hypervisor.migrateIn(specOf({}));
      const written = memory.write(frameHead("again")).catch(() => undefined);
      await memory.discard();
      await written;
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff" });
    });

    it("a QEMU that Sojourn lets go accepts another client, even if its state was asked during the takeover", async () => {
      const theirs = await startTheirs();
      let isOver = false;
      const asked = (async () => {
        while (!isOver) {
          await hypervisor.status(ID);
          // The status of a domain without a folder waits for nothing, so this loop would keep all else from running.
          await new Promise(setImmediate);
        }
      })();
      await hypervisor.adopt(specOf({ qmp: theirs.controlPath }));
      isOver = true;
      await asked;
      await hypervisor.disown(ID);
      // Use the socket only for a short time, because a QMP socket accepts one client at a time.
      const { client, release } = await new QmpConnections().acquire(theirs.controlPath);
      const exited = once(theirs.process, "exit");
      await client.execute("quit");
      await exited;
      release();
    });

    it("a new QEMU at the socket of a stopped, adopted one is left alone until it is adopted", async () => {
      const first = await startTheirs();
      const exited = once(first.process, "exit");
      const spec = specOf({ qmp: first.controlPath });
      await hypervisor.adopt(spec);
      await hypervisor.shutdown(ID);
      await exited;
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff" });
      await rm(theirFolder(vbds).path, { recursive: true });
      await startTheirs();
      await hypervisor.destroy(ID);
      await hypervisor.adopt(spec);
      expect(await hypervisor.status(ID)).toEqual({ state: "running" });
    });

    it("an adopted QEMU that does not answer has not ended, but one that left only its socket has", async () => {
      const theirs = await startTheirs();
      const spec = specOf({ qmp: theirs.controlPath });
      await hypervisor.adopt(spec);
      const qmp = new QmpConnections({ greetingTimeoutMs: 200 });
      const next = new QemuHypervisor({ runDir: join(vbds.dir, "a"), host: hostOptions(vbds), qmp });
      theirs.process.kill("SIGSTOP");
      try {
        await expect(next.destroy(ID)).rejects.toThrow("end that QEMU by hand");
        await expect(next.adopt(spec)).rejects.toMatchObject({ code: "HYPERVISOR_DOMAIN_EXISTS" });
        expect(await next.status(ID)).toMatchObject({ state: "crashed", isSilent: true });
      } finally {
        theirs.process.kill("SIGKILL");
        await once(theirs.process, "exit");
      }
      expect(await next.status(ID)).toEqual({ state: "crashed", detail: expect.stringContaining("exited") });
      await next.destroy(ID);
      expect(await next.status(ID)).toEqual({ state: "shutoff" });
    });

    it("a QEMU domain cannot be taken over from a socket where no QEMU answers", async () => {
      const spec = specOf({ qmp: join(vbds.dir, "nobody") });
      await expect(hypervisor.adopt(spec)).rejects.toMatchObject({ code: "QMP_UNREACHABLE" });
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff" });
    });

    it("a QEMU domain with its own QEMU arguments is refused if the host does not allow them", async () => {
      await expect(start({ arguments: ["-S"] })).rejects.toMatchObject({
        code: "HYPERVISOR_BAD_SPEC",
        message: expect.stringContaining("qemu.extraArguments"),
      });
      expect(await hypervisor.status(ID)).toEqual({ state: "shutoff" });
    });

    it("a QEMU domain whose kernel is missing is refused, and the error says where the kernel has to be", async () => {
      await expect(start({ kernel: "vmlinuz" })).rejects.toMatchObject({
        code: "HYPERVISOR_BAD_SPEC",
        message: expect.stringContaining(join(vbds.dir, "vmlinuz")),
      });
    });

    it("a QEMU domain is refused if a name in its settings could be another option of QEMU", async () => {
      for (const config of [
        { machine: "q35,kernel=/etc/shadow" },
        { kernel: "../vmlinuz" },
        { nics: [{ mac: "52:54:00:12:34:56", backend: { type: "tap", interface: "t,script=/bin/sh" } }] },
      ]) {
        await expect(start(config)).rejects.toMatchObject({ code: "HYPERVISOR_BAD_SPEC" });
      }
    });

    it.each([
      [
        "a machine that this QEMU cannot build",
        { machine: "pc-q35-77.0" },
        "does not support the VM's machine type",
      ],
      ["a processor that QEMU does not know", { cpuModel: "Z80" }, "unable to find CPU model 'Z80'"],
    ])("a QEMU domain is refused because of %s, and the message says so", async (_what, config, named) => {
      await expect(start(config)).rejects.toMatchObject({
        code: "HYPERVISOR_PROCESS_FAILED",
        message: expect.stringContaining(named),
      });
    });
  });
});

describe("on a host without QEMU", () => {
  it("a QEMU domain fails on a host without QEMU, and the error names the setting to change", async () => {
    const vbds = await serveVbds([MIB]);
    const host = hostOptions(vbds, "qemu-that-is-not-there");
    const hypervisor = new QemuHypervisor({ runDir: join(vbds.dir, "a"), host, qmp: new QmpConnections() });
    const memoryBytes = SECTOR_GUEST_MEMORY_BYTES;
    const started = hypervisor.start({ id: ID, name: "guest", memoryBytes, config: "", vbds: vbds.vbds });
    await expect(started).rejects.toMatchObject({
      code: "HYPERVISOR_PROCESS_FAILED",
      message: expect.stringContaining("set qemu.executable"),
    });
    await vbds.close();
  });
});
