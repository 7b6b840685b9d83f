/** `sojourn create`: creates a VM on this host. */

import { statSync } from "node:fs";
import { type Command, Option } from "commander";
import { quietly } from "../../protocol/errors.ts";
import { typedPath } from "../config/typed-paths.ts";
import type { Api, VbdRequest } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { traitsOf } from "../hypervisors/kinds.ts";
import { collect, integer, memorySize, sizeWithUnit } from "./arguments.ts";
import { addApiCommand, printResult, withClient } from "./command.ts";
import { settingsText, vbdRequest } from "./machine-options.ts";
import { UsageError } from "./output.ts";
import { callCreate, createdText, type RegisterOptions, register } from "./register.ts";

type CreateCliOptions = RegisterOptions & {
  hypervisor?: string;
  memory?: number;
  disk?: VbdRequest[];
  image?: string;
  flatten?: boolean;
  overwriteDisks?: boolean;
  workload?: string;
  seed?: number;
  fill?: number;
  config?: string;
};

/** The keys of --config for each kind of hypervisor. `configuration.md` explains them. */
export const SETTING_KEYS = {
  qemu: "machine cpus cpuModel kernel initrd append nics agent balloon arguments qmp nodes qcow2 layers",
  xen: "type cpus kernel initrd append vifs vdevs readOnly noDiscard cdroms backend bootloader uuid options tscMode layers",
  wasm: "workload seed fillBytes workingSetBytes opsPerSecond memoryPagesPerSecond touchedMemoryBytes imageOpsPerSecond imageVbds wholeBlocks depth",
} as const;

const SETTINGS_HELP = `
Keys of --config:
${Object.entries(SETTING_KEYS)
  .map(([kind, keys]) => `  ${kind}: ${keys.replaceAll(" ", ", ")}`)
  .join("\n")}
For example: --config '{"cpus": 2, "nics": [{"mac": "52:54:00:12:34:56", "backend": {"type": "bridge", "bridge": "br0"}}]}'`;

export function addCreate(program: Command): void {
  addApiCommand(program, "create", {
    summary: "take over a VM of libvirt or Xen, or create a VM on this host and start it",
    example: [
      "sojourn create --all",
      "sojourn create --from-libvirt web",
      "sojourn create --from-xl /etc/xen/web.cfg",
      "sojourn create web --hypervisor qemu --memory 2GiB --disk root=/srv/web.img",
      "sojourn create demo --hypervisor wasm --disk root=4GiB",
    ].join("\n  "),
  })
    .argument("[name]", "the new VM's name")
    .option("--all", "take over all VMs of libvirt on this host, and all running guests of xl")
    .option(
      "--from-libvirt <vm>",
      "take over this libvirt VM as it is, running or off; it stays libvirt's; repeatable",
      collect(String),
    )
    .option(
      "--from-xl <file>",
      "xen: take the whole VM from this xl configuration, running or off; its disks stay where they are; repeatable",
      collect(String),
    )
    .addOption(
      new Option(
        "--type <type>",
        "with --from-xl: turn a PV guest, which Debian's Xen cannot move, into a PVH guest. pvshim: any PV kernel, in a small Xen of its own; pvh: for a kernel that boots as PVH, such as Debian 12's",
      ).choices(["pvshim", "pvh"]),
    )
    .option(
      "--hypervisor <kind>",
      "qemu, xen, or wasm: a test guest that writes test data (default with an image or an existing disk: qemu or xen, whichever this host has)",
    )
    .option("--memory <size>", "the guest's memory, such as 2GiB (default for wasm: 64MiB)", memorySize)
    .option(
      "--disk <name=size|name=path|name=copy:path>",
      "a new disk of this size, an existing file or device, or a copy of one; repeatable",
      collect(vbdRequest),
    )
    .option("--image <file>", "make the first disk a copy of this file; --disk can make it larger")
    .option(
      "--flatten",
      "accept an image in a format that qemu-img reads (qcow2, vmdk, vdi, vhd), and copy its current contents, without snapshots",
    )
    .option("--config <json>", "settings of the hypervisor adapter: JSON, or a file with JSON")
    .option(
      "--overwrite-disks",
      "wasm: let the test guest overwrite existing disks and copies of images; without it, it only reads them",
    )
    .option("--workload <name>", "wasm: idle, web, video or diabolical (default: web)")
    .option("--seed <n>", "wasm: seed of the workload's random choices (default: 1)", integer({ min: 1 }))
    .option(
      "--fill <size>",
      "wasm: how much the guest writes to each disk at first (default: 16MiB)",
      sizeWithUnit("MiB"),
    )
    .addHelpText("after", SETTINGS_HELP)
    .action(create);
}

async function create(name: string | undefined, typed: CreateCliOptions): Promise<void> {
  // In `--from-libvirt --all`, the parser takes the second option for the first one's value.
  const isAll = typed.fromLibvirt?.join() === "--all";
  const options = isAll ? { ...typed, all: true, fromLibvirt: [] } : typed;
  const { fromXl, fromLibvirt, all, type } = options;
  if (fromXl === undefined && !all && type !== undefined)
    throw new UsageError('--type needs --from-xl; for other VMs, set "type" in --config');
  if (fromXl !== undefined && fromLibvirt !== undefined)
    throw new UsageError("--from-xl and --from-libvirt cannot be combined: leave out one of them");
  if (all) refuseBeside("--all", "its hypervisor", options);
  if (fromXl !== undefined) refuseBeside("--from-xl", "the file", options);
  if (fromLibvirt !== undefined) refuseBeside("--from-libvirt", "libvirt", options);
  if (all ?? fromXl ?? fromLibvirt) return register(name, options);
  const { params, isUnnamed } = wishFrom(name, options);
  await withClient(options, async (client) => {
    if (isUnnamed) await refuseUnaskedTestGuest(client);
    const { hypervisor = await realHypervisor(client, params.vbds) } = params;
    const { result, text } = createdText(await callCreate(client, { ...params, hypervisor }));
    printResult(options, result, () => text);
  });
}

const OF_LIBVIRT = "create a VM of libvirt with virt-install, then register it with --from-libvirt";

/** The test guest's memory if the user gives no size. It is enough for every workload. */
const WASM_MEMORY_BYTES = 64 << 20;

/**
 * The options with which the user describes the new VM. If `hypervisor` is missing, the command asks the daemon which
 * one this host has for real guests.
 */
type CreateRequest = {
  params: Omit<Api["create"]["params"], "hypervisor"> & { hypervisor?: string };
  /**
   * True if the VM is a test guest only by default: the user gave neither a hypervisor nor an option of the test guest.
   */
  isUnnamed?: boolean;
};

function wishFrom(name: string | undefined, options: CreateCliOptions): CreateRequest {
  const { memory, disk = [], workload, seed, fill, overwriteDisks = false } = options;
  if (name === undefined) throw new UsageError("the VM needs a name");
  if (options.hypervisor === "libvirt" && options.config === undefined) throw new UsageError(OF_LIBVIRT);
  const vbds = withImage(disk, options);
  const existing = vbds.find(isThere);
  const hasTestOption = overwriteDisks || [workload, seed, fill].some((option) => option !== undefined);
  const isReal = existing !== undefined || (!hasTestOption && vbds.some(({ image }) => image !== undefined));
  const hypervisor = options.hypervisor ?? (isReal ? undefined : "wasm");
  if (hypervisor !== "wasm") refuseTestOptions(options, existing);
  if (memory === undefined && hypervisor !== "wasm")
    throw new UsageError("the guest needs memory: add --memory, such as --memory 2GiB");
  const params = {
    name,
    ...(hypervisor !== undefined && { hypervisor }),
    memoryBytes: memory ?? WASM_MEMORY_BYTES,
    vbds: vbds.map((each) =>
      overwriteDisks && (each.path ?? each.image) ? { ...each, overwrite: true } : each,
    ),
    config: adapterConfig(options),
  };
  const isAsked = options.hypervisor !== undefined || hasTestOption || hasTestSetting(params.config);
  return { params, isUnnamed: hypervisor === "wasm" && !isAsked };
}

function hasTestSetting(config: string): boolean {
  const keys = quietly(() => Object.keys(JSON.parse(config))) ?? [];
  return keys.some((key) => SETTING_KEYS.wasm.split(" ").includes(key));
}

/** On a host that can run real guests, the user probably wants an empty machine to install a system on. */
async function refuseUnaskedTestGuest(client: ControlClient): Promise<void> {
  const { hypervisors } = await client.call("info", {});
  const ways = hypervisors.flatMap((kind) => {
    const { creation } = traitsOf(kind);
    if (creation === "test") return [];
    return creation === "disks" ? `add --hypervisor ${kind}` : OF_LIBVIRT;
  });
  if (ways.length > 0)
    throw new UsageError(
      `which hypervisor is the VM for? For a test guest, add --hypervisor wasm; for a real machine, ${ways.join(", or ")}`,
    );
}

/**
 * Whether `path` is an existing disk. Also true if only the daemon may open it. The daemon later refuses files that
 * cannot be a disk.
 */
function isThere({ path }: VbdRequest): boolean {
  if (path === undefined) return false;
  try {
    const found = statSync(path);
    return found.isFile() || found.isBlockDevice();
  } catch (error) {
    return (error as NodeJS.ErrnoException).code !== "ENOENT";
  }
}

function refuseTestOptions(options: CreateCliOptions, disk: VbdRequest | undefined): void {
  const all = { "--workload": options.workload, "--seed": options.seed, "--fill": options.fill };
  const flags = { ...all, "--overwrite-disks": options.overwriteDisks };
  const found = Object.entries(flags).find(([, value]) => value !== undefined)?.[0];
  if (found === undefined) return;
  const why = options.hypervisor === undefined ? `, and ${disk?.path} is there already` : "";
  throw new UsageError(`${found} is for the test guest${why}: add --hypervisor wasm, or leave ${found} out`);
}

/**
 * Returns the hypervisor for a VM with an existing disk or an image. Such a disk belongs to a real machine, so the
 * built-in test guest is never chosen for it.
 */
async function realHypervisor(client: ControlClient, vbds: readonly VbdRequest[]): Promise<string> {
  const { hypervisors } = await client.call("info", {});
  // Leave out libvirt, too: its VMs are only taken over with --from-libvirt, never created from a disk.
  const [first, ...others] = hypervisors.filter((kind) => traitsOf(kind).creation === "disks");
  if (first !== undefined && others.length === 0) return first;
  const existing = vbds.find(isThere)?.path;
  const what =
    existing === undefined
      ? `${vbds.find(({ image }) => image)?.image} is an image`
      : `${existing} is there already`;
  throw new UsageError(
    first === undefined
      ? `${what}, and this host can run neither QEMU's guests nor Xen's (\`sojourn doctor\` says what is missing): which hypervisor is it for, --hypervisor qemu or --hypervisor xen? --hypervisor wasm is a test guest, which only reads it`
      : `${what}, and this host has several hypervisors: which one is it for, ${[first, ...others].map((kind) => `--hypervisor ${kind}`).join(" or ")}?`,
  );
}

const DESCRIBING = ["memory", "disk", "image", "flatten", "workload", "seed", "fill", "config"] as const;

/** Refuses options such as --memory next to `option`, which reads the whole VM from `origin`. */
function refuseBeside(option: string, origin: string, options: CreateCliOptions): void {
  const other = DESCRIBING.find((each) => options[each] !== undefined);
  if (other !== undefined)
    throw new UsageError(`${option} takes the whole VM from ${origin}: leave out --${other}`);
}

function withImage(
  vbds: readonly VbdRequest[],
  { image, flatten = false }: Pick<CreateCliOptions, "image" | "flatten">,
): readonly VbdRequest[] {
  if (image === undefined) {
    if (flatten && !vbds.some((vbd) => vbd.image))
      throw new UsageError(
        "--flatten is for an image that is copied: add --image FILE, or --disk NAME=copy:FILE",
      );
    return flatten ? vbds.map((vbd) => (vbd.image ? { ...vbd, flatten } : vbd)) : vbds;
  }
  const [first = { name: "root" }, ...others] = vbds;
  if (first.path !== undefined || first.image !== undefined)
    throw new UsageError(
      "--image makes a new first disk, but the first --disk names a file: leave out one of them",
    );
  return [{ ...first, image: typedPath(image), ...(flatten ? { flatten } : {}) }, ...others];
}

/** The settings for the hypervisor adapter, as JSON. --workload, --seed and --fill are settings of the wasm adapter. */
function adapterConfig({ config, workload, seed, fill }: CreateCliOptions): string {
  const settings = {
    ...(workload === undefined ? {} : { workload }),
    ...(seed === undefined ? {} : { seed }),
    ...(fill === undefined ? {} : { fillBytes: fill }),
  };
  if (config === undefined) return JSON.stringify(settings);
  if (Object.keys(settings).length > 0) {
    throw new UsageError(
      "--config replaces all settings: put --workload, --seed and --fill into it, or leave out --config",
    );
  }
  return settingsText(config);
}
