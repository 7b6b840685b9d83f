/**
 * Reads over QMP what a QEMU's machine consists of: everything that another QEMU must have too, so that it can load
 * the machine's state. Also works for a running QEMU that another program started.
 */

import { HypervisorError } from "../errors.ts";
import { QmpError } from "../qmp/errors.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";

export type MachineDevice = {
  /** The path by which QEMU finds the device's state: the places of its parent devices, followed by its own place. */
  place: string;
  /** Slots of a PCI device: `04.0`, or `03.0:00.0` behind a bridge. */
  slots: string;
  type: string;
  id: string;
  properties: ReadonlyMap<string, string>;
  children: readonly MachineDevice[];
};

export type MemoryBlock = { name: string; usedBytes: number; maxBytes: number };

export type Machine = {
  type: string;
  cpus: number;
  cpuModel: string;
  /** The CPU's CPUID bits, by register. */
  cpuFeatures: ReadonlyMap<string, number>;
  memory: readonly MemoryBlock[];
  devices: readonly MachineDevice[];
};

/** Throws HYPERVISOR_PROCESS_FAILED if QEMU cannot list its devices. */
export async function readMachine(client: QmpClient): Promise<Machine> {
  const devices = await readDevices(client);
  if (devices === undefined) {
    const reason = "this QEMU was built without its human monitor, so it cannot list the VM's devices";
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }
  const cpus = await client.execute("query-cpus-fast");
  const path = cpus[0]?.["qom-path"] ?? "";
  const ofCpu = (property: string): Promise<unknown> => client.execute("qom-get", { path, property });
  const blocks = await client.execute("x-query-ramblock");
  return {
    type: withoutSuffix(await client.execute("qom-get", { path: "/machine", property: "type" })),
    cpus: cpus.length,
    cpuModel: withoutSuffix(await ofCpu("type")),
    // Only x86 has this property.
    cpuFeatures: featuresOf(await ofCpu("feature-words").catch(() => [])),
    memory: parseMemory(blocks["human-readable-text"]),
    devices,
  };
}

/** Returns undefined if QEMU was built without its human monitor. */
export async function readDevices(client: QmpClient): Promise<MachineDevice[] | undefined> {
  try {
    return parseTree(await client.execute("human-monitor-command", { "command-line": "info qtree" }));
  } catch (error) {
    const detail = error instanceof QmpError ? error.detail : undefined;
    if (detail?.code === "QMP_ERROR" && detail.class === "CommandNotFound") return undefined;
    throw error;
  }
}

/** All devices as a flat list, each before its children. */
export function allDevices(devices: readonly MachineDevice[]): MachineDevice[] {
  return devices.flatMap((device) => [device, ...allDevices(device.children)]);
}

/** A property of the device, or of the virtio device inside a virtio PCI card. */
export function propertyOf({ properties, children }: MachineDevice, name: string): string | undefined {
  const inner = children.find(({ type }) => /^virtio-.*-device$/.test(type));
  const value = properties.get(name) ?? inner?.properties.get(name);
  return value?.replace(/^"(.*)"$/, "$1");
}

/** Turns `pc-q35-9.0-machine` and `qemu64-x86_64-cpu` into the values for `-machine` and `-cpu`. */
function withoutSuffix(type: unknown): string {
  return String(type).replace(/-machine$|-[^-]+-cpu$/, "");
}

type FeatureWord = Record<"cpuid-input-eax" | "cpuid-input-ecx" | "cpuid-register" | "features", unknown>;

function featuresOf(words: unknown): Map<string, number> {
  return new Map(
    (words as readonly FeatureWord[]).map((word) => [
      [word["cpuid-input-eax"], word["cpuid-input-ecx"] ?? "", word["cpuid-register"]].join("/"),
      Number(word.features),
    ]),
  );
}

// A line of QEMU's list of memory blocks: name, page size with its unit, offset, used bytes, total bytes.
const BLOCK = /^\s*(\S+)\s+\d+ \S+\s+0x[0-9a-f]+\s+(0x[0-9a-f]+)\s+(0x[0-9a-f]+)/;

function parseMemory(text: string): MemoryBlock[] {
  return text.split("\n").flatMap((line) => {
    const [, name, used, total] = BLOCK.exec(line) ?? [];
    return name === undefined ? [] : [{ name, usedBytes: Number(used), maxBytes: Number(total) }];
  });
}

type Found = { type: string; id: string; properties: Map<string, string>; buses: Found[][] };

/** Parses `info qtree`, where indentation nests buses in devices and devices on buses. */
function parseTree(text: string): MachineDevice[] {
  const root: Found = { type: "", id: "", properties: new Map(), buses: [] };
  /** The devices in which the current line is nested, with their indentation. */
  const open = [{ indent: -1, device: root }];
  for (const line of text.split(/\r?\n/)) {
    const indent = line.search(/\S/);
    if (indent < 0) continue;
    while (open.at(-1)!.indent >= indent) open.pop();
    const { device } = open.at(-1)!;
    const [, type, id = ""] = /^\s*dev: ([^,]+), id "(.*)"$/.exec(line) ?? [];
    const [, name, value = ""] = /^\s*([\w.-]+) = (.*)$/.exec(line) ?? [];
    if (type !== undefined) {
      const found: Found = { type, id, properties: new Map(), buses: [] };
      device.buses.at(-1)?.push(found);
      open.push({ indent, device: found });
    } else if (/^\s*bus: /.test(line)) device.buses.push([]);
    else if (name !== undefined) device.properties.set(name, value);
  }
  return placed(root, { place: "", slots: "" });
}

function placed({ buses }: Found, above: { place: string; slots: string }): MachineDevice[] {
  return buses.flatMap((devices, bus) => {
    const seen = new Map<string, number>();
    return devices.map((found): MachineDevice => {
      const { type, id, properties } = found;
      const addr = properties.get("addr");
      const count = seen.get(type) ?? 0;
      seen.set(type, count + 1);
      const place = `${above.place}/${bus}:${addr ?? positionOf(properties) ?? `${kindOf(type)}#${count}`}`;
      const slots = [above.slots, addr].filter(Boolean).join(":");
      return { place, slots, type, id, properties, children: placed(found, { place, slots }) };
    });
  });
}

/** Returns the position of a SCSI device or of a virtio-serial port on its bus; undefined for other devices. */
function positionOf(properties: ReadonlyMap<string, string>): string | undefined {
  const numbers = ["channel", "scsi-id", "lun", "nr"].flatMap((name) => properties.get(name) ?? []);
  return numbers.length === 0 ? undefined : numbers.join(".");
}

/**
 * KVM and QEMU have different types for some devices, although the state of both is the same. Returns one common name
 * for such a pair.
 */
export function kindOf(type: string): string {
  return { "kvm-pit": "isa-pit", "kvm-i8259": "isa-i8259", "kvm-ioapic": "ioapic" }[type] ?? type;
}
