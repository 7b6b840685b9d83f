/**
 * Tests the check that Sojourn makes before it copies a QEMU that another program has started. The check must come to
 * the same result as QEMU itself does after the copy.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readdir, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import type { QemuHostOptions } from "../../../../node/hypervisors/qemu/config.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { standIns } from "../../../../node/hypervisors/qemu/stand-ins.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { QEMU_EXECUTABLE } from "./sector-guest.ts";

const MIB = 1 << 20;
const ID = "0c3cbc3e-8c7e-4d3c-9c55-2f8a3d1f6d10";
const MAC = "52:54:00:12:34:56";
const CARD = `virtio-net-pci,netdev=net0,mac=${MAC}`;

type Theirs = {
  machine?: string;
  cpu?: string;
  smp?: string;
  memory?: string;
  disk?: string;
  devices?: readonly string[];
};
type Settings = Record<string, unknown>;

/**
 * Returns the arguments for a QEMU of another program. They describe the same machine as Sojourn's, except for what
 * `theirs` changes.
 */
function theirArguments(theirs: Theirs): string[] {
  const {
    machine = "pc-q35-9.0",
    cpu = "qemu64",
    smp = "1",
    memory = "32M",
    disk = "",
    devices = [],
  } = theirs;
  const empty = (name: string): string[] => {
    const node = { driver: "null-co", "node-name": `${name}-file`, size: MIB, "read-zeroes": true };
    const raw = { driver: "raw", "node-name": name, file: `${name}-file` };
    return ["-blockdev", JSON.stringify(node), "-blockdev", JSON.stringify(raw)];
  };
  return [
    ...["-S", "-no-user-config", "-nodefaults", "-display", "none", "-accel", "tcg"],
    ...["-machine", machine, "-cpu", cpu, "-smp", smp, "-m", memory],
    ...["-chardev", "null,id=serial0", "-serial", "chardev:serial0"],
    ...[...empty("vbd0"), ...empty("other"), "-netdev", "hubport,hubid=0,id=net0"],
    ...["-device", `virtio-blk-pci,drive=vbd0${disk}`],
    ...devices.flatMap((device) => ["-device", device]),
  ];
}

describe.skipIf(QEMU_EXECUTABLE === undefined)(
  "if Sojourn takes over another program's QEMU (needs QEMU 9 or newer)",
  () => {
    let folder: string;
    let theirs: ChildProcess | undefined;
    let source: QemuHypervisor;
    let target: QemuHypervisor;

    beforeEach(async () => {
      folder = await mkdtemp(join(tmpdir(), "sojourn-survey-"));
      const host: QemuHostOptions = {
        executable: QEMU_EXECUTABLE!,
        acceleration: "tcg",
        kernelFolder: folder,
        extraArguments: true,
      };
      const open = (side: string): QemuHypervisor =>
        new QemuHypervisor({ runDir: join(folder, side), host, qmp: new QmpConnections() });
      source = open("a");
      target = open("b");
    });
    afterEach(async () => {
      await target.destroy(ID);
      await source.disown(ID);
      if (theirs?.exitCode === null && theirs.signalCode === null) {
        theirs.kill("SIGKILL");
        await once(theirs, "exit");
      }
      await rm(folder, { recursive: true });
    });

    async function takeOver(machine: Theirs, settings: Settings = {}): Promise<DomainSpec> {
      const qmp = join(folder, "qmp");
      const monitor = ["-qmp", `unix:${qmp},server=on,wait=off`, "-monitor", "stdio"];
      theirs = spawn(QEMU_EXECUTABLE!, [...theirArguments(machine), ...monitor]);
      // Wait for the first output of QEMU's monitor. It appears when all sockets listen.
      await once(theirs.stdout!, "data");
      const vbd = { name: "root", sizeBytes: MIB, socketPath: join(folder, "none"), exportName: "none" };
      const config = JSON.stringify({ qmp, ...settings });
      return { id: ID, name: "guest", memoryBytes: 32 * MIB, config, vbds: [vbd] };
    }

    /** Migrates the machine. Returns whether QEMU accepts its complete state. */
    async function moves(spec: DomainSpec): Promise<boolean> {
      await source.adopt(spec);
      const incoming = await target.migrateIn(spec);
      const outgoing = await source.migrateOut(ID);
      let isTaken = true;
      const pumped = (async () => {
        for await (const chunk of outgoing.stream) {
          await incoming.write(chunk).catch(() => {
            isTaken = false;
          });
        }
      })();
      await outgoing.freeze();
      const isLoaded = incoming.loaded(await outgoing.ended()).then(
        () => true,
        () => false,
      );
      const didMove = (await isLoaded) && isTaken;
      await outgoing.cancel();
      await pumped;
      return didMove;
    }

    const nic = { mac: MAC, backend: { type: "user" } };

    it.each<[what: string, machine: Theirs, settings?: Settings]>([
      ["the same machine", {}],
      ["a virtio card with its ROM", { devices: [CARD] }, { nics: [nic] }],
      ["a virtio card without its ROM", { devices: [`${CARD},romfile=`] }, { nics: [nic] }],
      ["a CD-ROM drive that its settings do not name", { devices: ["ide-cd,bus=ide.0"] }],
      ["no hpet", { machine: "pc-q35-9.0,hpet=off" }],
      [
        "a disk at another address that its arguments name",
        { disk: ",addr=04.0" },
        { arguments: ["-set", "device.vbd0-device.addr=04.0"] },
      ],
      [
        "an agent's channel that its arguments name",
        { devices: ["virtio-serial-pci"] },
        { arguments: ["-device", "virtio-serial-pci"] },
      ],
    ])("a QEMU with %s can migrate", async (_what, machine, settings) => {
      const spec = await takeOver(machine, settings);
      const config = await source.survey(spec);
      expect(await moves({ ...spec, config })).toBe(true);
      expect(await readdir(join(folder, "a"))).toEqual([ID]);
    });

    it.each<[what: string, machine: Theirs, told: RegExp, settings?: Settings]>([
      [
        "a disk at another address",
        { disk: ",addr=04.0" },
        /the disk root would be virtio-blk-pci at 01.0, but is .* at 04.0/,
      ],
      [
        "a network card that its settings do not name",
        { devices: [CARD] },
        /network card 52:54:00:12:34:56 is missing .*virtio-net-pci/,
      ],
      [
        "another model of network card",
        { devices: [`e1000e,netdev=net0,mac=${MAC}`] },
        /would be virtio-net-pci.* is e1000e/,
        { nics: [nic] },
      ],
      [
        "a SCSI disk",
        { devices: ["virtio-scsi-pci", "scsi-hd,drive=other"] },
        /the disk .* is missing \(scsi-hd/,
      ],
      ["a USB tablet", { devices: ["qemu-xhci", "usb-tablet"] }, /qemu-xhci at 02.0 is missing/],
      ["a display", { devices: ["VGA"] }, /VGA at 02.0 is missing/],
      ["more queues for a disk", { disk: ",num-queues=2" }, /vectors = 2, but has 3 here/],
      ["another number of CPUs", { smp: "2" }, /would have 1 CPU, but has 2 here/],
      ["more memory", { memory: "48M" }, /"pc.ram" would have 32 MiB, but has 48 MiB here/],
      ["another machine type", { machine: "pc-q35-8.2" }, /would be pc-q35-9.0, but is pc-q35-8.2/],
    ])(
      "a QEMU with %s is refused before its migration, which would fail at the end",
      async (_what, machine, told, settings) => {
        const spec = await takeOver(machine, settings);
        await expect(source.survey(spec)).rejects.toMatchObject({
          code: "HYPERVISOR_IMMOVABLE",
          detail: { reason: expect.stringMatching(told) },
        });
        expect(await moves(spec)).toBe(false);
      },
    );

    it("a QEMU with a disk that is no vbd is refused, because the migration would leave the disk behind", async () => {
      const spec = await takeOver({ devices: ["ide-hd,bus=ide.0,drive=other"] });
      await expect(source.survey(spec)).rejects.toMatchObject({
        detail: {
          reason: expect.stringContaining("the disk"),
          remedy: expect.stringContaining("--disk NAME="),
        },
      });
    });

    it("a boot ROM of another size is found before the migration, which would fail at the end", async () => {
      const rom = join(folder, "card.rom");
      await writeFile(rom, Buffer.alloc(40_000));
      const card = `virtio-net-pci,romfile=${rom}`;
      const spec = await takeOver({ devices: [card] }, { arguments: ["-device", card] });
      await source.adopt(spec);
      const needs = (await source.needs(spec))!;
      await source.disown(ID);
      expect(needs).toContain("bios-256k.bin");
      await writeFile(rom, Buffer.alloc(65_536));
      expect(await target.differences(spec, needs)).toEqual([]);
      await writeFile(rom, Buffer.alloc(65_537));
      expect(await target.differences(spec, needs)).toEqual([
        {
          text: expect.stringContaining("takes 131072 bytes of memory, and the guest's takes 65536"),
          isFatal: true,
        },
      ]);
      expect(await moves(spec)).toBe(false);
    });

    it("a boot ROM whose size is fixed may have a smaller file", async () => {
      const rom = join(folder, "card.rom");
      await writeFile(rom, Buffer.alloc(40_000));
      const card = `virtio-net-pci,romfile=${rom},romsize=262144`;
      const spec = await takeOver({ devices: [card] }, { arguments: ["-device", card] });
      await source.adopt(spec);
      const needs = (await source.needs(spec))!;
      await source.disown(ID);
      expect(await target.differences(spec, needs)).toMatchObject([{ isFatal: false }]);
      expect(await moves(spec)).toBe(true);
    });

    it("a QEMU with a better CPU is refused, because its guest would crash after the migration", async () => {
      const spec = await takeOver({ cpu: "qemu64,+sse4.2" });
      await expect(source.survey(spec)).rejects.toMatchObject({
        detail: { reason: expect.stringContaining("the CPU is qemu64") },
      });
    });
  },
);

describe("when a domain's QEMU arguments are tried out while its guest runs", () => {
  it("QEMU arguments for things that a host has only once are tried out with stand-ins", () => {
    const node = JSON.stringify({ driver: "file", filename: "/srv/cd.iso", "node-name": "cd" });
    expect(
      standIns([
        ...["-netdev", "tap,id=net1,ifname=tap0", "-device", "virtio-net-pci,netdev=net1"],
        ...["-chardev", "socket,path=/run/agent,server=on,id=agent", "-blockdev", node, "-serial", "stdio"],
      ]),
    ).toEqual([
      ...["-netdev", "hubport,hubid=0,id=net1", "-device", "virtio-net-pci,netdev=net1"],
      ...["-chardev", "null,id=agent"],
      ...["-blockdev", '{"driver":"null-co","node-name":"cd","read-zeroes":true,"size":1048576}'],
      ...["-serial", "null"],
    ]);
  });

  it.each([
    [["-device", "vfio-pci,host=01:00.0"]],
    [["-device", '{"driver":"usb-host","hostbus":1}']],
    [["-object", "memory-backend-file,id=m,mem-path=/dev/shm/m,size=1G"]],
    [["-drive", "file=/srv/disk"]],
    [["-set", "chardev.a.path=/run/a"]],
  ])("the QEMU arguments %j are not tried out", (args) => {
    expect(standIns(args)).toBeUndefined();
  });
});
