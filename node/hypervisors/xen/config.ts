/**
 * The settings of a `xen` VM, and what a host allows them to contain. They travel with the VM, so another host may have
 * written them.
 */

import { z } from "zod";
import {
  CPUS_MAX,
  KernelName,
  Layers,
  MacAddress,
  NICS_MAX,
  parseSettings,
  TEXT_MAX,
  Word,
} from "../settings.ts";
import type { VolumeOptions } from "../volume-stores.ts";
import { XenOptions } from "./options.ts";

export const DEFAULT_BRIDGE = "xenbr0";

/** The name that a disk has in the guest, such as `xvda`. */
const Vdev = z
  .string()
  .regex(/^(?:xvd[a-z]{1,2}|hd[a-d]|sd[a-p])\d{0,2}$/)
  .meta({ examples: ["xvda"] });
const VDEVS_MAX = 26;
/** IP addresses, separated by blanks. Xen's network script makes firewall rules from them. */
const Addresses = z
  .string()
  .max(200)
  .regex(/^[\da-f.:/]+(?: [\da-f.:/]+)*$/i, "IP addresses with blanks between");
const Rate = z
  .string()
  .max(200)
  .regex(/^[\w./@]+$/, "as 10Mb/s or 1MB/s@20ms");

/** A card's VLANs on a Linux bridge, as in xl-network-configuration(5). */
export const Vlan = z
  .string()
  .max(200)
  .regex(/^\d[\d/pux+-]*$/, "as 10, or 10p/20-30");

const Settings = z.strictObject({
  type: z.enum(["pvh", "hvm", "pv"]).default("pvh").describe("pvh, hvm or pv"),
  cpus: z.int().min(1).max(CPUS_MAX).default(1).describe("virtual processors"),
  kernel: KernelName.optional().describe(
    "boots this file of the host's folder of kernels; without it a loader of the VM's type",
  ),
  initrd: KernelName.optional().describe("the kernel's initial ramdisk, from the same folder"),
  append: z
    .string()
    .max(TEXT_MAX)
    .regex(/^\P{Cc}*$/u, "no control characters")
    .default("")
    .describe("the kernel's command line"),
  vifs: z
    .array(
      z.strictObject({
        mac: MacAddress,
        bridge: Word.default(DEFAULT_BRIDGE).describe("of that name on every host"),
        type: z.enum(["vif", "ioemu"]).exactOptional(),
        model: Word.exactOptional(),
        rate: Rate.exactOptional(),
        vifname: Word.exactOptional(),
        ip: Addresses.exactOptional(),
        script: z.enum(["vif-openvswitch"]).exactOptional(),
        mtu: z.int().min(68).max(65_535).exactOptional(),
        vlan: Vlan.exactOptional(),
        devid: z.int().min(0).max(255).exactOptional(),
        untrusted: z.literal(true).exactOptional(),
      }),
    )
    .max(NICS_MAX)
    .default([])
    .describe(
      `network cards: \`{"mac": "00:16:3e:12:34:56", "bridge": "${DEFAULT_BRIDGE}"}\`; also type, model, rate, vifname, ip, script, mtu, vlan, devid and untrusted, as in xl.cfg`,
    ),
  vdevs: z
    .array(Vdev)
    .max(VDEVS_MAX)
    .default([])
    .describe("what the guest calls its disks, in the order of the disks; xvda, xvdb and so on without it"),
  readOnly: z.array(Vdev).max(VDEVS_MAX).exactOptional().describe("disks that the guest can only read"),
  noDiscard: z
    .array(Vdev)
    .max(VDEVS_MAX)
    .exactOptional()
    .describe("disks whose guest is told that it cannot free space"),
  cdroms: z
    .array(z.strictObject({ vdev: Vdev, image: KernelName.exactOptional() }))
    .max(4)
    .exactOptional()
    .describe("drives of an HVM guest; `image` is a file of the folder of kernels, and travels with the VM"),
  backend: z
    .enum(["phy", "qdisk"])
    .default("phy")
    .describe("who serves the disks to the guest: phy, the kernel; or qdisk, a QEMU of the VM's own"),
  bootloader: z
    .enum(["pygrub"])
    .exactOptional()
    .describe("pygrub boots the kernel that is on the first disk"),
  uuid: z
    .string()
    .regex(/^[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}$/, "must be a UUID in lower case")
    .exactOptional()
    .describe("the UUID that the guest sees; the VM's id without it"),
  options: XenOptions.default({}).describe("further settings of xl.cfg, by their names there"),
  tscMode: z
    .enum(["default", "always_emulate", "native"])
    .default("default")
    .describe("tsc_mode of xl.cfg: default, always_emulate or native"),
  layers: Layers,
});

export const XenConfig = Settings.refine(({ type, backend }) => type !== "hvm" || backend !== "qdisk", {
  path: ["backend"],
  // With the back end `qdisk`, QEMU would give an HVM guest a second, emulated device for each disk. We could not track
  // the writes to that device.
  error: "an HVM guest cannot use the disk backend qdisk",
}).refine(({ type, options }) => type === "hvm" || !options.vncpasswd?.includes(","), {
  path: ["options", "vncpasswd"],
  // In the line `vfb`, a comma would end the password and begin another setting.
  error: "only an HVM guest's password may have a comma",
});
export type XenConfig = z.infer<typeof XenConfig>;

/** Options from the host's own configuration. */
export type XenHostOptions = VolumeOptions & {
  /** The command `xl`. */
  xl: string;
  kernelFolder: string;
  /** The folder with the kernels and CDs that have come with VMs from other hosts. */
  layerFolder?: string;
  /** The folder in which the configurations of this host's VMs are shown. */
  configFolder: string;
  /** How many processors this host has. If undefined, settings that name processors by number are not checked. */
  processors?: number;
  /** The hotplug script for the network cards of a VM that arrives. If undefined, Xen's own one connects them. */
  vifScript?: string | undefined;
};

/** Reads a VM's settings. Throws `HYPERVISOR_BAD_SPEC`. */
export function parseXenConfig(text: string): XenConfig {
  return parseSettings(text, XenConfig);
}

/** The size up to which the VM's memory can grow while it runs. */
export function largestBytes(memoryBytes: number, { options }: Pick<XenConfig, "options">): number {
  return Math.max(memoryBytes, (options.maxmem ?? 0) * 2 ** 20);
}

/** The guest's name for the disk with this index. */
export function vdevOf({ vdevs }: Pick<XenConfig, "vdevs">, index: number): string {
  return vdevs[index] ?? `xvd${String.fromCharCode(97 + index)}`;
}

/** Returns a card's network as `migration.networksAllowed` names it. Allowing a bridge does not allow its VLANs. */
export function networkOf({ bridge, vlan }: { bridge: string; vlan?: string }): string {
  return vlan === undefined ? `bridge:${bridge}` : `bridge:${bridge}.${vlan}`;
}
