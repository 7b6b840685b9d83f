/**
 * Finds the reasons why another QEMU could not load a machine's state, or would lack a feature that the guest uses.
 * QEMU itself reports them only after everything has been copied. Differences that QEMU accepts are not reported:
 * survey.test.ts compares with a real QEMU.
 */

import { toType } from "../../../protocol/command-text.ts";
import {
  allDevices,
  kindOf,
  type Machine,
  type MachineDevice,
  type MemoryBlock,
  propertyOf,
} from "./machine.ts";

/** `what` completes the sentence "on the next host …"; `remedy` tells the user what to do. */
export type Difference = { what: string; remedy: string };

/** A device listed in the VM's settings. Lets a message say that the destination has a different device for it. */
export type NamedDevice = {
  name: string;
  /** The property that identifies the device in the running machine, such as its block node. */
  property: "drive" | "mac";
  value: string;
  /** The id of this device in a QEMU that we start. */
  id: string;
};

/**
 * The next machine may lack these devices: they have no state, or QEMU loads their state together with that of their
 * controller.
 */
const STATELESS = ["pvpanic", "ide-cd"];
const CD_ROMS = /-cd$/;
/** Properties that the guest sees, or that are part of a PCI card's configuration space, which QEMU compares. */
const COMPARED = [
  ...["vectors", "num-queues", "disable-legacy", "disable-modern", "multifunction", "page-per-vq"],
  "logical_block_size",
];
/** Features that a guest's driver may already use. */
const FEATURES = ["iommu_platform", "packed", "in_order", "ats", "mq", "rss", "hash", "guest_rsc_ext"];

const ARGUMENTS =
  '"arguments" in the settings can add it (`["-device", "TYPE,addr=SLOT"]`, where the hosts\' qemu.extraArguments allow it)';
const UNPLUG = "or take it out of the guest's machine first (`device_del` in its monitor)";

export function differencesOf(
  running: Machine,
  { next, named, fileOf }: { next: Machine; named: readonly NamedDevice[]; fileOf(drive: string): string },
): Difference[] {
  if (running.type !== next.type) {
    const remedy = `set "machine": "${running.type}" in the settings`;
    return [{ what: `the machine type would be ${next.type}, but is ${running.type} here`, remedy }];
  }
  const places = new Map(allDevices(next.devices).map((device) => [device.place, device]));
  const devices = compareDevices(running.devices, {
    next: places,
    describe: (device) => describeMissing(device, { places, named, fileOf }),
  });
  return [
    ...compareCpus(running, next),
    ...devices.differences,
    ...compareMemory(running.memory, { next: next.memory, missing: devices.missing }),
  ];
}

function compareCpus(running: Machine, next: Machine): Difference[] {
  const differences: Difference[] = [];
  if (running.cpus !== next.cpus) {
    const what = `the machine would have ${next.cpus} CPU${next.cpus === 1 ? "" : "s"}, but has ${running.cpus} here`;
    differences.push({ what, remedy: `set "cpus": ${running.cpus} in the settings` });
  }
  const isMissing = [...running.cpuFeatures].some(
    ([register, features]) => (features & ~(next.cpuFeatures.get(register) ?? 0)) !== 0,
  );
  // QEMU itself does not report this difference: it loads the state without an error even if the next host's CPU
  // lacks a feature. The guest then crashes at the first instruction that is missing.
  if (isMissing) {
    const what = `the CPU is ${next.cpuModel}, which lacks features that the guest has here with ${running.cpuModel}`;
    const remedy = `set "cpuModel": "${running.cpuModel}" in the settings, if every host supports it`;
    differences.push({ what, remedy });
  }
  return differences;
}

type Compared = { differences: Difference[]; missing: MachineDevice[] };

function compareDevices(
  devices: readonly MachineDevice[],
  deps: { next: ReadonlyMap<string, MachineDevice>; describe(device: MachineDevice): Difference },
): Compared {
  const compared: Compared = { differences: [], missing: [] };
  for (const device of devices) {
    const twin = deps.next.get(device.place);
    if (twin !== undefined && kindOf(twin.type) === kindOf(device.type)) {
      const below = compareDevices(device.children, deps);
      compared.differences.push(...compareProperties(device, twin), ...below.differences);
      compared.missing.push(...below.missing);
    } else if (!STATELESS.includes(device.type)) {
      // Report a missing controller's disks, if it has any, instead of the controller.
      const disks = allDevices([device]).filter((each) => isDisk(each));
      const reported = disks.length > 0 ? disks : [device];
      compared.differences.push(...reported.map(deps.describe));
      compared.missing.push(device);
    }
  }
  return compared;
}

/**
 * True for a hard disk. The virtio device inside a PCI card does not count, because it would be reported a second
 * time.
 */
function isDisk(device: MachineDevice): boolean {
  const { type } = device;
  return Boolean(propertyOf(device, "drive")) && !CD_ROMS.test(type) && !/^virtio-.*-device$/.test(type);
}

function compareProperties(device: MachineDevice, twin: MachineDevice): Difference[] {
  const differs = (name: string): boolean => {
    const [here, there] = [device.properties.get(name), twin.properties.get(name)];
    if (here === undefined || here === there) return false;
    return COMPARED.includes(name) || (FEATURES.includes(name) && here === "true");
  };
  return [...COMPARED, ...FEATURES].filter(differs).map((name) => {
    const value = device.properties.get(name)!.replace(/ \(.*\)$/, "");
    const there = twin.properties.get(name)?.replace(/ \(.*\)$/, "");
    const what = `${device.type}${placeOf(device)} would have ${name} = ${there}, but has ${value} here`;
    const owner = device.id || twin.id || "ID";
    const remedy = `"arguments" in the settings can set it (\`["-set", "device.${owner}.${name}=${value.replaceAll('"', "")}"]\`)`;
    return { what, remedy };
  });
}

function describeMissing(
  device: MachineDevice,
  {
    places,
    named,
    fileOf,
  }: {
    places: ReadonlyMap<string, MachineDevice>;
    named: readonly NamedDevice[];
    fileOf(drive: string): string;
  },
): Difference {
  const itself = `${device.type}${device.id && ` "${device.id}"`}${placeOf(device)}`;
  const known = named.find(({ property, value }) => propertyOf(device, property) === value);
  const twin = known && [...places.values()].find(({ id }) => id === known.id);
  if (twin !== undefined) {
    const what = `${known!.name} would be ${twin.type}${placeOf(twin)}, but is ${itself} here`;
    const mayMove = twin.type === device.type && /^[\w.]+$/.test(device.slots);
    const set = `\`["-set", "device.${twin.id}.addr=${device.slots}"]\``;
    const remedy = mayMove
      ? `"arguments" in the settings can put it there (${set}, where the hosts' qemu.extraArguments allow it)`
      : "such a guest has to be shut down, and created again from its disks (`sojourn create NAME --disk NAME=PATH`)";
    return { what, remedy };
  }
  const drive = propertyOf(device, "drive");
  if (drive && !CD_ROMS.test(device.type)) {
    const file = fileOf(drive);
    return {
      what: `the disk ${file} is missing (${itself})`,
      remedy: `add it with ${toType`--disk NAME=${file}`}`,
    };
  }
  if (propertyOf(device, "mac")) {
    const mac = propertyOf(device, "mac");
    return {
      what: `the network card ${mac} is missing (${itself})`,
      remedy: 'add it to "nics" in the settings',
    };
  }
  return { what: `${itself} is missing`, remedy: `${ARGUMENTS}, ${UNPLUG}` };
}

function placeOf({ slots }: MachineDevice): string {
  return slots === "" ? "" : ` at ${slots}`;
}

/**
 * Finds RAM or ROM blocks that are missing or have a different size at the destination. A different size is fine if
 * QEMU can enlarge the block enough.
 */
function compareMemory(
  running: readonly MemoryBlock[],
  { next, missing }: { next: readonly MemoryBlock[]; missing: readonly MachineDevice[] },
): Difference[] {
  return running.flatMap(({ name, usedBytes }): Difference[] => {
    // This memory belongs to a missing card, which is reported already.
    if (missing.some(({ slots }) => slots !== "" && name.startsWith(`0000:00:${slots}`))) return [];
    const twin = next.find((block) => block.name === name);
    if (twin === undefined) {
      return [{ what: `the memory region "${name}" is missing`, remedy: `${ARGUMENTS}, ${UNPLUG}` }];
    }
    const { usedBytes: there, maxBytes } = twin;
    if (usedBytes === there || (there < maxBytes && usedBytes <= maxBytes)) return [];
    const mib = (bytes: number): string => `${bytes / 2 ** 20} MiB`;
    const what = `the memory region "${name}" would have ${mib(there)}, but has ${mib(usedBytes)} here`;
    return [{ what, remedy: toType`--memory ${usedBytes / 2 ** 20}MiB` }];
  });
}
