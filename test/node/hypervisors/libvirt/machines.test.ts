/** Tests the settings with which a libvirt VM is saved while it cannot move. */

import { mkdtempSync, renameSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, it, onTestFinished } from "vitest";
import type { DomainSpec } from "../../../../node/hypervisors/hypervisor.ts";
import { parseLibvirtConfig } from "../../../../node/hypervisors/libvirt/config.ts";
import { Definitions } from "../../../../node/hypervisors/libvirt/definitions.ts";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { LibvirtMachines } from "../../../../node/hypervisors/libvirt/machines.ts";
import { surveyed } from "../../../../node/hypervisors/libvirt/survey.ts";
import type { RecordedMachine } from "../../../../node/hypervisors/managed-machines.ts";
import { unsavedDisks, unsavedWarning } from "../../../../protocol/unsaved-disks.ts";
import { RecordedHost } from "./recorded-host.ts";

const DISK = `<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='/more.raw'/>
  <target dev='vdz' bus='virtio'/><serial>more</serial><boot order='7'/></disk>`;
const LOST_CD = `<disk type='file' device='cdrom'><driver name='qemu' type='raw'/><source file='/lost.iso'/>
  <target dev='sdz' bus='sata'/></disk>`;

let host: RecordedHost;
let machines: LibvirtMachines;
let vm: RecordedMachine;

beforeEach(async () => {
  const root = mkdtempSync(join(tmpdir(), "lv-"));
  host = new RecordedHost(root, "11.3", join(root, "pool"));
  host.makeImages();
  host.put("answers/dumpxml", host.answer("dumpxml--migratable").replace("<domain ", "<domain id='1' "));
  const { uuid, disks, memoryBytes } = readDomain(host.answer("dumpxml--inactive"));
  const vbds = disks.map(({ name, path }) => ({ name, path, sizeBytes: 0, socketPath: "", exportName: "" }));
  const spec = { id: "d", name: "web", memoryBytes, config: JSON.stringify({ uuid }), vbds };
  vm = { ...spec, config: await surveyed(host, spec, { state: "running" }) };
  machines = new LibvirtMachines({ ...host, isSettled: async () => true });
  edit("<title>", "$&edited ");
});

afterEach(() => rmSync(host.root, { recursive: true }));

function edit(from: string, to: string): void {
  for (const name of ["dumpxml", "dumpxml--inactive", "dumpxml--migratable"])
    host.change(name, (xml) => xml.replace(from, to));
}

/** Returns the saved definition, after a check that a receiver takes both machines with the recorded disks. */
async function saved(): Promise<string> {
  const { xml, definition } = parseLibvirtConfig(await machines.settingsToSave(vm));
  for (const machine of [xml, definition])
    expect(readDomain(machine).disks.map(({ name }) => name)).toEqual(vm.vbds.map(({ name }) => name));
  return definition;
}

it.each<[string, () => unknown]>([
  ["a checkpoint", () => host.put("answers/checkpoint-list", "monday\n")],
  ["saved memory", () => host.change("dominfo", (text) => text.replace(/(?<=save: +)no/, "yes"))],
  ["a lost CD", () => edit("</devices>", `${LOST_CD}$&`)],
])("saves the present XML of a VM with %s", async (_what, spoil) => {
  spoil();
  expect(await saved()).toContain("edited");
});

it("saves the present XML without a host device or a shared folder, which a restore on this host puts back", async () => {
  const address = /<address type='pci'[^>]*bus='0x01'[^>]*>/.exec(host.answer("dumpxml--inactive"))![0];
  const folder = `<filesystem type='mount'><source dir='/srv'/><target dir='media'/>${address}</filesystem>`;
  edit("</devices>", `<hostdev/>${folder}$&`);
  expect(await saved()).toMatch(/^(?!.*(?:hostdev|filesystem)).*edited/s);
  const config = await machines.settingsToSave(vm);
  const restored = await new Definitions({ ...host, host }).settle(
    { ...vm, config } as DomainSpec,
    "definition",
  );
  expect(restored).toMatch(/<hostdev\/>.*<source dir='\/srv'\/>/s);
  expect(restored.split(address)).toHaveLength(2);
});

it("names the parts that are left out to each reader, until the VM no longer has them", async () => {
  const parts = `<hostdev type='usb'><source><vendor id='0x1234'/><product id='0xbeef'/></source></hostdev>
    <filesystem type='mount'><source dir='/srv'/><target dir='me--dia'/></filesystem>`;
  edit("</devices>", `${parts}$&`);
  const config = await machines.settingsToSave(vm);
  for (const settings of [config, machines.withPresentDisks(vm.config, config)])
    expect(unsavedWarning("it", { config: settings })).toMatch(
      /^it lacks the host device usb 1234:beef, the shared folder me-_dia, which/,
    );
  vm = { ...vm, config };
  await saved();
  edit(parts, "");
  expect(unsavedWarning("it", { config: await machines.settingsToSave(vm) })).toBeUndefined();
});

it("saves a new VM without its shared disk, which stays attached after a restore on this host", async () => {
  edit("</devices>", `${DISK.replace("<serial>", "<shareable/>$&")}$&`);
  vm = { ...vm, config: JSON.stringify({ uuid: parseLibvirtConfig(vm.config).uuid }) };
  await saved();
  const config = await machines.settingsToSave(vm);
  expect(unsavedDisks({ config })).toEqual(["vdz"]);
  const restored = new Definitions({ ...host, host }).settle({ ...vm, config } as DomainSpec, "definition");
  expect(await restored).toMatch(/more\.raw.*<shareable\/>/s);
});

it("notices at once that libvirt stores an edit of this VM", async () => {
  host.put("etc/libvirt/qemu/other.xml", "");
  const errors: string[] = [];
  onTestFinished(machines.watchEdits(vm.config, ({ message }) => errors.push(message)));
  host.put("etc/libvirt/qemu/other.xml", "edited");
  renameSync(host.put("etc/libvirt/qemu/web.xml.new", ""), join(host.root, "etc/libvirt/qemu/web.xml"));
  await expect.poll(() => errors).toEqual([expect.stringContaining("its settings were changed")]);
});

it("saves the last XML if a card can no longer move, and adds a new disk without its boot order", async () => {
  edit("</interface>", "<script path='/srv/up'/>$&");
  edit("</devices>", `${DISK}$&`);
  vm = { ...vm, vbds: [...vm.vbds, { name: "vdz", path: "/more.raw" }] };
  expect(await saved()).toMatch(/<interface.*<serial>more<\/serial>/s);
  expect(await saved()).not.toMatch(/edited|order='7'/);
});

it("saves the present UEFI variables of a VM that cannot move", async () => {
  edit("</devices>", "<hostdev/>$&");
  const before = parseLibvirtConfig(vm.config);
  host.put(readDomain(before.xml).firmware.nvram!.path, "new variables");
  const config = await machines.settingsToSave(vm);
  const { state } = parseLibvirtConfig(config);
  expect(state?.nvram).not.toEqual(before.state?.nvram);
  expect(parseLibvirtConfig(machines.withPresentDisks(vm.config, config)).state).toEqual(state);
});

it("notes a disk that is left out, until the VM no longer has it", async () => {
  edit("</devices>", `<hostdev/>${DISK}$&`);
  await saved();
  vm = { ...vm, config: await machines.settingsToSave(vm) };
  expect(unsavedDisks(vm)).toEqual(["vdz"]);
  edit(DISK, "");
  expect(unsavedDisks({ config: await machines.settingsToSave(vm) })).toEqual([]);
});

it("refuses a file that the guest no longer writes to, or may leave at any moment", async () => {
  edit("</disk>", "<mirror/>$&");
  await expect(saved()).rejects.toThrow("a block job");
  edit(vm.vbds[0]!.path!, "/other.raw");
  await expect(saved()).rejects.toThrow("its disks have just been changed");
});

it("takes no disks from a definition that is not the VM's own", async () => {
  expect(await machines.disksOf(vm)).toHaveLength(vm.vbds.length);
  expect(await new LibvirtMachines({ ...host, isSettled: async () => false }).disksOf(vm)).toBeUndefined();
});
