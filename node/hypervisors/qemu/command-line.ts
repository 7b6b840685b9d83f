/**
 * Builds QEMU's arguments from a VM's specification. Source and destination must build the same machine from them. So
 * each device's place on the bus follows from its order, and nothing depends on a default that differs between
 * versions.
 */

import { CHAIN_LENGTH_MAX } from "../../../protocol/layers.ts";
import { readLayout } from "../../../storage/blocks/qcow2-layout.ts";
import type { DomainFolder } from "../domain-folder.ts";
import { badSpec } from "../errors.ts";
import type { DomainSpec, VbdAttachment } from "../hypervisor.ts";
import type { BlockdevOptions } from "../qmp/commands.ts";
import { formatOptions, layerOptions, ownQcow2Nodes } from "../qmp/qcow2-nodes.ts";
import { childNode, exportOptions, upperOptions, vbdNode } from "../qmp/vbd-nodes.ts";
import { kernelFile } from "../settings.ts";
import { placeholderNode } from "../vbd-switch.ts";
import { agentArguments, agentSocketOf } from "./agent-channel.ts";
import { isPc, type Nic, type QemuConfig, type QemuHostOptions } from "./config.ts";

const MEMORY_BYTES_MIN = 16 << 20;
const MIB = 1 << 20;
/** The number of free PCI slots on the first bus of a PC. Each disk and each network card takes one. */
const PC_PLACES = 30;
/** Ids of QEMU's fd sets, which hold inherited descriptors. QEMU opens an fd set like a file. */
const CONSOLE_SET = 1;
const KVM_SET = 2;
const FIRST_LAYER_SET = 1000;

export type LaunchMode = "boot" | "incoming";

/** The descriptor numbers and paths of the resources opened for a sandboxed QEMU: see opened-parts.ts. */
export type OpenedNames = {
  control: number;
  serial: number;
  console: number;
  agent?: number;
  kvm?: number;
  kernel?: string;
  initrd?: string;
  /** For each disk: its layers, from the top. */
  layers?: readonly (readonly number[])[];
  /** For each network card: the value of QEMU's option `-netdev`, without the card's id. */
  netdevs: readonly string[];
};

/**
 * Returns the arguments with which QEMU runs the VM. Throws `HYPERVISOR_BAD_SPEC` if this host cannot run the VM or
 * does not allow it.
 */
export function qemuArguments(
  spec: DomainSpec,
  config: QemuConfig,
  {
    folder,
    host,
    mode,
    opened,
  }: {
    folder: Pick<DomainFolder, "pidPath" | "controlPath" | "serialPath" | "consoleLogPath">;
    host: QemuHostOptions;
    mode: LaunchMode;
    opened?: OpenedNames;
  },
): string[] {
  checkQemuSpec(spec, config);
  if (config.arguments.length > 0 && !host.extraArguments) {
    const reason =
      'this host does not accept extra QEMU "arguments"; `qemu.extraArguments` in this host\'s config.json allows them';
    throw badSpec("config", reason);
  }
  return [
    ...["-name", `guest=${spec.name.replaceAll(",", ",,")}`, "-uuid", spec.id],
    ...["-no-user-config", "-nodefaults", "-display", "none"],
    ...["-machine", config.machine, ...accelerationArguments(host, opened), "-cpu", config.cpuModel],
    ...["-smp", `cpus=${config.cpus}`, "-m", `size=${spec.memoryBytes / MIB}M`],
    // `-no-shutdown` keeps QEMU alive after a power-off, until its dirty bitmaps have been read. A reset is reported as an
    // event.
    ...["-no-shutdown"],
    ...panicArguments(config),
    ...(opened === undefined ? socketArguments(folder) : openedSocketArguments(opened, folder)),
    ...["-serial", "chardev:serial0"],
    ...bootArguments(config, host, opened),
    ...layerArguments(opened),
    ...spec.vbds.flatMap((vbd, index) => vbdArguments(vbd, { index, mode })),
    ...config.nics.flatMap((nic, index) =>
      nicArguments(nic, { index, netdev: opened?.netdevs[index] ?? netdevOf(nic.backend) }),
    ),
    // Add the agent's port after the disks and the network cards, so that these keep their PCI slots.
    ...(config.agent === true
      ? agentArguments(opened ? `fd=${opened.agent}` : `path=${quoted(agentSocketOf(folder))}`)
      : []),
    ...balloonArguments(spec, config),
    ...config.arguments,
    // For a VM that is being received: start QEMU without running the guest. The guest is started later, when its
    // memory is loaded and the VM belongs to this host.
    ...(mode === "incoming" ? ["-S", "-incoming", "defer"] : []),
  ];
}

/**
 * Arguments for a QEMU that opens its sockets and its log itself. QEMU appends to the console's log, so that it writes
 * at offset 0 again after the daemon has emptied the log.
 */
function socketArguments(
  folder: Pick<DomainFolder, "pidPath" | "controlPath" | "serialPath" | "consoleLogPath">,
): string[] {
  const serial = `socket,id=serial0,path=${quoted(folder.serialPath)},server=on,wait=off`;
  return [
    ...["-pidfile", folder.pidPath],
    ...["-qmp", `unix:${quoted(folder.controlPath)},server=on,wait=off`],
    ...["-chardev", `${serial},logfile=${quoted(folder.consoleLogPath)},logappend=on`],
  ];
}

function openedSocketArguments(
  { control, serial, console }: OpenedNames,
  { consoleLogPath }: Pick<DomainFolder, "consoleLogPath">,
): string[] {
  return [
    // QEMU ignores the path in `opaque`. It only shows people to which VM the process belongs.
    ...["-add-fd", `fd=${console},set=${CONSOLE_SET},opaque=${quoted(consoleLogPath)}`],
    ...["-chardev", `socket,id=qmp0,fd=${control},server=on,wait=off`, "-qmp", "chardev:qmp0"],
    "-chardev",
    `socket,id=serial0,fd=${serial},server=on,wait=off,logfile=/dev/fdset/${CONSOLE_SET},logappend=on`,
  ];
}

function accelerationArguments({ acceleration }: QemuHostOptions, opened: OpenedNames | undefined): string[] {
  if (opened?.kvm === undefined) return ["-accel", acceleration];
  return ["-add-fd", `fd=${opened.kvm},set=${KVM_SET}`, "-accel", `kvm,device=/dev/fdset/${KVM_SET}`];
}

/** Throws `HYPERVISOR_BAD_SPEC` for a VM that no host can run. */
export function checkQemuSpec(
  { memoryBytes, vbds }: DomainSpec,
  { machine, nics, agent, arguments: args }: QemuConfig,
): void {
  if (memoryBytes % MIB !== 0 || memoryBytes < MEMORY_BYTES_MIN) {
    throw badSpec("memoryBytes", `must be a whole number of MiB, at least ${MEMORY_BYTES_MIN / MIB}`);
  }
  const places = PC_PLACES - (agent === true ? 1 : 0);
  const tooMany = vbds.length + nics.length - places;
  // Skip the check if the VM has QEMU arguments of its own: they may let several devices share a slot.
  if (!isPc(machine) || args.length > 0 || tooMany <= 0) return;
  const has = `${vbds.length} disks${nics.length === 0 ? "" : ` and ${nics.length} network cards`}`;
  const reason = `the machine has ${places} PCI slots for disks and network cards, and this VM has ${has}; leave out ${tooMany}`;
  throw badSpec("vbds", reason);
}

/** The balloon only reports free pages. It is left out if the other devices need all PCI slots. */
function balloonArguments({ vbds }: DomainSpec, { balloon, nics, agent }: QemuConfig): string[] {
  const hasSlot = vbds.length + nics.length + (agent === true ? 1 : 0) < PC_PLACES;
  return balloon === true && hasSlot
    ? ["-device", "virtio-balloon-pci,id=balloon,free-page-reporting=on"]
    : [];
}

/** `pvpanic` lets the guest's kernel report a panic. Only PCs, the machines with an ISA bus, have it. */
function panicArguments({ machine }: QemuConfig): string[] {
  return isPc(machine) ? ["-device", "pvpanic"] : [];
}

function bootArguments(
  { kernel, initrd, append }: QemuConfig,
  host: QemuHostOptions,
  opened: OpenedNames | undefined,
): string[] {
  if (kernel === undefined) return [];
  return [
    ...["-kernel", opened?.kernel ?? kernelFile(kernel, host), "-append", append],
    ...(initrd === undefined ? [] : ["-initrd", opened?.initrd ?? kernelFile(initrd, host)]),
  ];
}

/** Returns the id of the fd set that passes a disk's layer to a sandboxed QEMU. */
export function layerSet(disk: number, depth: number): number {
  return FIRST_LAYER_SET + disk * CHAIN_LENGTH_MAX + depth;
}

function layerArguments(opened: OpenedNames | undefined): string[] {
  return (opened?.layers ?? []).flatMap((fds, disk) =>
    fds.flatMap((fd, depth) => ["-add-fd", `fd=${fd},set=${layerSet(disk, depth)}`]),
  );
}

function vbdArguments(vbd: VbdAttachment, { index, mode }: { index: number; mode: LaunchMode }): string[] {
  const node = vbdNode(index);
  const child = mode === "boot" ? childNode(node) : placeholderNode(index);
  const lower = mode === "boot" ? exportOptions(child, vbd) : placeholderOptions(child, vbd);
  const device = [
    ...["virtio-blk-pci", `id=${node}-device`, `drive=${node}`, `serial=${vbd.name.slice(0, 20)}`],
    // After a disk error QEMU stops the guest, so that the guest's file system does not see the error. The disks'
    // boot indexes begin at 1, because 0 is for a kernel.
    ...["write-cache=on", "werror=stop", "rerror=stop", `bootindex=${index + 1}`],
  ];
  const { layers = [] } = vbd;
  const qcow2 = vbd.isQcow2 && mode === "boot" ? ownQcow2Nodes(index, layers.length > 0) : undefined;
  const format = qcow2 && formatOptions(qcow2, child);
  const backing = qcow2?.backing === undefined ? [] : [layerOptions(qcow2.backing, layers)];
  const nodes = [
    lower,
    ...backing,
    ...(format ? [format] : []),
    upperOptions(node, format?.["node-name"] ?? child),
  ];
  return [...nodes.flatMap((options) => ["-blockdev", JSON.stringify(options)]), "-device", device.join(",")];
}

/**
 * Options of a placeholder: a disk of the right size without data. QEMU reads a disk's first block when it creates
 * the device, and our export does not answer yet then.
 */
function placeholderOptions(name: string, vbd: VbdAttachment): BlockdevOptions {
  const size = vbd.isQcow2 ? readLayout(vbd.path ?? "")?.diskBytes : vbd.sizeBytes;
  if (size === undefined) throw badSpec("vbds", `${vbd.name} is not a qcow2 image`);
  return { driver: "null-co", "node-name": name, size, "read-zeroes": true };
}

function nicArguments(
  { mac, model, rom }: Nic,
  { index, netdev }: { index: number; netdev: string },
): string[] {
  const id = `nic${index}`;
  // The machine boots from its disks, so its network cards need no boot ROM. A ROM is part of the memory: both hosts
  // must have it, or neither.
  const withoutRom = model.startsWith("virtio") && !rom ? ",romfile=" : "";
  return [
    ...["-netdev", `${netdev},id=${id}`],
    ...["-device", `${model},netdev=${id},mac=${mac},id=${id}-device${withoutRom}`],
  ];
}

/** Returns the value of QEMU's option `-netdev`, without the id. */
export function netdevOf(backend: Nic["backend"]): string {
  switch (backend.type) {
    case "tap":
      return `tap,ifname=${backend.interface},script=,downscript=`;
    case "bridge":
      return `bridge,br=${backend.bridge}`;
    case "stream":
      return `stream,server=off,addr.type=unix,addr.path=${quoted(backend.path)}`;
    case "user":
      return "user,restrict=on";
  }
}

/** In QEMU's arguments a comma within a value is written twice. */
function quoted(path: string): string {
  return path.replaceAll(",", ",,");
}
