/** Builds xl's configuration file from a VM's specification. */

import { existsSync } from "node:fs";
import { badSpec } from "../errors.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { kernelFile } from "../settings.ts";
import { BLOCK_SCRIPT } from "./block-script.ts";
import { bootFile } from "./boot-files.ts";
import { vdevOf, type XenConfig, type XenHostOptions } from "./config.ts";
import { qdiskTarget, qmpArguments } from "./xen-qdisks.ts";

type Options = XenConfig["options"];

const MIB = 1 << 20;
export const MEMORY_BYTES_MIN = 32 << 20;
const VBDS_MAX = 26;

/** A network card. A running guest knows it by its device number. */
export type Vif = Omit<XenConfig["vifs"][number], "script"> & { script?: string };

type Settings = Omit<XenConfig, "vifs"> & { vifs: readonly Vif[] };
/**
 * The part of a disk's line in xl's configuration that says where the disk's data is: `backendtype=phy,
 * script=block-sojourn, target=…`.
 */
type Place = { backend?: string; script?: string; target: string };

/**
 * Returns the text of xl's configuration file. `running`: further settings for a VM that arrives from another host.
 * Such a VM runs already, and needs its kernel only for its next boot. Throws `HYPERVISOR_BAD_SPEC` if this host cannot
 * run the VM.
 */
export function xlConfig(
  spec: DomainSpec,
  config: Settings,
  host: XenHostOptions,
  running?: Readonly<Record<string, number>>,
): string {
  checkXenSpec(spec);
  const places = spec.vbds.map(({ name }) => placeOf({ id: spec.id, name }, config));
  const pathOf = (name: string): string => {
    const path = bootFile(name, config, host);
    return running || existsSync(path) ? path : kernelFile(name, host);
  };
  return textOf(spec, config, {
    host,
    places,
    pathOf,
    running,
    more: config.backend === "qdisk" ? qdiskLines(spec.id) : [],
  });
}

/** The configuration with which xl alone runs the VM, on the files and devices that `spec` names. */
export function plainConfig(spec: DomainSpec, config: XenConfig, host: XenHostOptions): string {
  checkXenSpec(spec);
  const places = spec.vbds.map(({ path = "" }): Place => {
    return { ...(config.backend === "qdisk" && { backend: "qdisk" }), target: path };
  });
  return textOf(spec, config, { host, places, pathOf: (name) => bootFile(name, config, host), more: [] });
}

function textOf(
  spec: DomainSpec,
  config: Settings,
  deps: {
    host: XenHostOptions;
    places: readonly Place[];
    /** The path of a kernel or initrd. */
    pathOf(name: string): string;
    running?: Readonly<Record<string, number>> | undefined;
    more: readonly string[];
  },
): string {
  const { host, places, pathOf, running, more } = deps;
  const { on_crash: onCrash = "preserve", ...options } = fitPinning(config.options, host.processors);
  // xl would give an arriving guest a new generation ID, and the guest would think that it had been restored.
  if (running !== undefined) delete options.ms_vm_genid;
  const disks = [
    ...places.map((place, index) => diskOf(place, vdevOf(config, index), config)),
    ...(config.cdroms ?? []).map((drive) => cdromOf(drive, config, host)),
  ];
  return [
    `name = "${spec.name}"`,
    `uuid = "${config.uuid ?? spec.id}"`,
    `type = "${config.type}"`,
    `memory = ${spec.memoryBytes / MIB}`,
    `vcpus = ${config.cpus}`,
    ...bootLines(config, pathOf),
    `tsc_mode = "${config.tscMode}"`,
    `disk = [ ${disks.map((disk) => `"${disk}"`).join(", ")} ]`,
    `vif = [ ${config.vifs.map((vif) => `"${vifOf(vif)}"`).join(", ")} ]`,
    ...optionLines({ ...options, ...running }, config.type),
    // A crashed VM is kept unless its settings say otherwise, so that its state can be examined.
    `on_crash = "${onCrash}"`,
    ...more,
    "",
  ].join("\n");
}

/** Throws `HYPERVISOR_BAD_SPEC` for a VM that no Xen host can run. */
export function checkXenSpec({ id, name, memoryBytes, vbds }: DomainSpec): void {
  if (!/^[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}$/.test(id)) throw badSpec("id", "Xen needs a UUID");
  if (!isXenName(name)) {
    throw badSpec(
      "name",
      'Xen needs a letter, then letters, digits, ".", "_" and "-", and no suffix that xl reserves, such as --incoming',
    );
  }
  if (memoryBytes % MIB !== 0 || memoryBytes < MEMORY_BYTES_MIN) {
    throw badSpec("memoryBytes", `must be a whole number of MiB, at least ${MEMORY_BYTES_MIN / MIB}`);
  }
  if (vbds.length > VBDS_MAX) throw badSpec("vbds", `a Xen VM can have ${VBDS_MAX} disks at most`);
}

export function isXenName(name: string): boolean {
  return /^[A-Za-z][\w.-]{0,63}$/.test(name) && !/--(?:incoming|migratedaway)$/.test(name);
}

function diskOf(
  { backend, script, target }: Place,
  vdev: string,
  { readOnly, noDiscard }: Pick<XenConfig, "readOnly" | "noDiscard">,
): string {
  return [
    ...["format=raw", `vdev=${vdev}`, `access=${readOnly?.includes(vdev) ? "ro" : "rw"}`],
    ...(noDiscard?.includes(vdev) ? ["no-discard"] : []),
    ...(backend === undefined ? [] : [`backendtype=${backend}`]),
    ...(script === undefined ? [] : [`script=${script}`]),
    // `target` must be the last field, because xl takes everything that follows as a part of it.
    `target=${target}`,
  ].join(", ");
}

/** How a disk appears in xl's configuration: by VM and name, without any path of this host. */
export function placeOf(
  { id, name }: { id: string; name: string },
  { backend }: Pick<XenConfig, "backend">,
): Place {
  if (backend === "qdisk") return { backend, target: qdiskTarget(id, name) };
  return { backend, script: BLOCK_SCRIPT, target: `${id}/${name}` };
}

/** A drive is empty if this host does not have its image: the guest boots and runs without it. */
function cdromOf(
  { vdev, image }: NonNullable<XenConfig["cdroms"]>[number],
  config: Settings,
  host: XenHostOptions,
): string {
  const path = image === undefined ? "" : bootFile(image, config, host);
  return `vdev=${vdev}, devtype=cdrom, access=ro, target=${existsSync(path) ? path : ""}`;
}

/**
 * Lines for a VM whose own QEMU serves its disks. That QEMU loses its record of the guest's writes when it ends. So
 * Sojourn, not xl, ends the VM and acts on a reboot.
 */
function qdiskLines(id: string): string[] {
  const ends = ["on_poweroff", "on_reboot", "on_watchdog", "on_crash", "on_soft_reset"];
  return [
    `device_model_args = [ ${qmpArguments(id)
      .map((text) => `"${text}"`)
      .join(", ")} ]`,
    ...ends.map((what) => `${what} = "preserve"`),
  ];
}

/**
 * Returns the lines for the VM's `options`. An HVM VM has a graphics card, so the settings of its screen get ordinary
 * lines. Any other VM needs a separate device for its screen, which is the line `vfb`.
 */
function optionLines(options: Readonly<Record<string, unknown>>, type: XenConfig["type"]): string[] {
  const lineOf = ([key, value]: [string, unknown]): string => `${key} = ${JSON.stringify(value)}`;
  if (type === "hvm" || options.vnc !== 1) return Object.entries(options).map(lineOf);
  const isScreen = ([key]: [string, unknown]): boolean => key.startsWith("vnc") || key === "keymap";
  const entries = Object.entries({ vnclisten: "127.0.0.1", vncunused: 1, ...options });
  const screen = entries.filter(isScreen).map(([key, value]) => `${key}=${value}`);
  return [
    ...entries.filter((entry) => !isScreen(entry)).map(lineOf),
    `vfb = [ ${JSON.stringify(screen.join(", "))} ]`,
  ];
}

function vifOf(vif: Vif): string {
  return Object.entries(vif)
    .map(([key, value]) => (value === true ? key : `${key}=${value}`))
    .join(", ");
}

function bootLines(
  { kernel, initrd, append, bootloader }: Pick<XenConfig, "kernel" | "initrd" | "append" | "bootloader">,
  pathOf: (name: string) => string,
): string[] {
  const extra = `extra = "${append.replace(/["\\]/g, "\\$&")}"`;
  if (kernel === undefined) {
    return [
      ...(bootloader === undefined ? [] : [`bootloader = "${bootloader}"`]),
      ...(append === "" ? [] : [extra]),
    ];
  }
  return [
    `kernel = "${pathOf(kernel)}"`,
    ...(initrd === undefined ? [] : [`ramdisk = "${pathOf(initrd)}"`]),
    extra,
  ];
}

/** Leaves out a CPU pinning that names no processor of this host: xl would not start the VM. */
function fitPinning(options: Options, processors: number | undefined): Options {
  if (processors === undefined) return options;
  const isHere = (range: string): boolean =>
    range.split(",").some((part) => part === "all" || Number.parseInt(part, 10) < processors);
  const { cpus, cpus_soft, ...others } = options;
  return {
    ...others,
    ...(cpus !== undefined && [cpus].flat().every(isHere) && { cpus }),
    ...(cpus_soft !== undefined && [cpus_soft].flat().every(isHere) && { cpus_soft }),
  };
}
