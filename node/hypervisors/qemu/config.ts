/**
 * The settings of a `qemu` VM, and what a host allows them to contain. They travel with the VM, so another host may
 * have written them.
 */

import { z } from "zod";
import {
  CPUS_MAX,
  KernelName,
  Layers,
  MacAddress,
  NICS_MAX,
  parseSettings,
  Qcow2Names,
  TEXT_MAX,
  Word,
} from "../settings.ts";

/**
 * The CPU model of new VMs: the oldest with x86-64-v2, which distributions such as RHEL 9 require. Every Intel or AMD
 * host of the last ten years supports it. The default of `cpuModel` lacks some of its features, but cannot change,
 * because existing VMs use it.
 */
export const NEW_CPU_MODEL = "Nehalem";

/** The default machine type. It cannot change, because existing VMs use it. */
export const DEFAULT_MACHINE = "pc-q35-9.0";

const ARGUMENTS_MAX = 64;

const Nic = z.strictObject({
  mac: MacAddress,
  model: Word.default("virtio-net-pci"),
  rom: z
    .boolean()
    .default(false)
    .describe("a virtio card with QEMU's boot ROM; found out of a QEMU that is taken over"),
  backend: z
    .discriminatedUnion("type", [
      z.strictObject({ type: z.literal("tap"), interface: Word }),
      z.strictObject({ type: z.literal("bridge"), bridge: Word }),
      z.strictObject({ type: z.literal("stream"), path: Word }),
      z.strictObject({ type: z.literal("user") }),
    ])
    .describe("tap and bridge: of that name on every host; stream: frames over a unix socket"),
});
export type Nic = z.infer<typeof Nic>;

export const QemuConfig = z.strictObject({
  machine: Word.default(DEFAULT_MACHINE).describe(
    "with its version: both ends must build the same machine. `create` stores an older one in new VMs if a host of the cluster needs it",
  ),
  cpus: z.int().min(1).max(CPUS_MAX).default(1).describe("virtual processors"),
  cpuModel: Word.default("qemu64").describe(
    `the processor that the guest sees; every host must have its features. \`create\` stores ${NEW_CPU_MODEL} in new VMs`,
  ),
  kernel: KernelName.optional().describe(
    "boots this file of the host's folder of kernels; without it the first disk is booted",
  ),
  initrd: KernelName.optional().describe("the kernel's initial ramdisk, from the same folder"),
  append: z.string().max(TEXT_MAX).default("").describe("the kernel's command line"),
  nics: z
    .array(Nic)
    .max(NICS_MAX)
    .default([])
    .describe(
      'network cards: `{"mac": "52:54:00:12:34:56", "backend": BACKEND}`. BACKEND is `{"type": "bridge", "bridge": "br0"}`, ' +
        '`{"type": "tap", "interface": "tap0"}`, `{"type": "stream", "path": SOCKET}` or `{"type": "user"}`. ' +
        '"model" is another card than virtio-net-pci',
    ),
  agent: z.boolean().optional().describe("a channel to the QEMU guest agent, for `--quiesce`"),
  balloon: z
    .boolean()
    .optional()
    .describe(
      "a balloon through which the guest reports free memory, which then does not migrate. `create` stores true in new VMs once all hosts run 0.7.0 or later",
    ),
  arguments: z
    .array(z.string().max(TEXT_MAX))
    .max(ARGUMENTS_MAX)
    .default([])
    .describe("further arguments, where the host's qemu.extraArguments allows them"),
  qmp: z
    .string()
    .startsWith("/")
    .optional()
    .describe("QMP socket of a QEMU that another program started, which is taken over as it is"),
  nodes: z
    .array(Word)
    .optional()
    .describe("with qmp: the raw block nodes of the disks, in their order, where they are not vbd0, vbd1, …"),
  qcow2: Qcow2Names,
  layers: Layers,
});
export type QemuConfig = z.infer<typeof QemuConfig>;

/** Options from the host's own configuration. */
export type QemuHostOptions = {
  executable: string;
  acceleration: "kvm" | "tcg";
  kernelFolder: string;
  /** True if a VM may bring its own QEMU arguments. Every host that can send a VM here can then run any program. */
  extraArguments: boolean;
  /** The user who runs QEMU. If undefined, each VM's QEMU has a user id of its own. */
  user?: string | undefined;
};

/** For a VM whose QEMU another program started: the names of its disks' block nodes, if its settings give them. */
export function theirNodes({
  generation,
  config,
}: {
  generation: number;
  config: string;
}): readonly string[] | undefined {
  const { qmp, nodes } = parseQemuConfig(config);
  return generation === 1 && qmp !== undefined ? nodes : undefined;
}

/** True for the machines that QEMU calls `pc` and `q35`, whatever their version. */
export function isPc(machine: string): boolean {
  return /^(?:pc|q35)\b/.test(machine);
}

/** Adds this host's default CPU model to a new VM's settings, unless they specify one. */
export function withProcessor(text: string, arch = process.arch): string {
  const { machine, qmp, arguments: args } = parseQemuConfig(text);
  const settings: object = text.trim() === "" ? {} : JSON.parse(text);
  const isChosen = "cpuModel" in settings || args.some((argument) => /^--?cpu$/.test(argument));
  // The setting `qmp` names a QEMU that runs already, so its processor cannot be chosen any more.
  if (isChosen || qmp !== undefined || arch !== "x64" || !isPc(machine)) return text;
  return JSON.stringify({ ...settings, cpuModel: NEW_CPU_MODEL });
}

/** Reads a VM's settings. Throws `HYPERVISOR_BAD_SPEC`. */
export function parseQemuConfig(text: string): QemuConfig {
  return parseSettings(text, QemuConfig);
}
