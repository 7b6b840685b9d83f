/** The guests of `--volumes`, which xl starts on logical volumes. */

import { makeVolume } from "../nested-host.ts";
import { type Boot, bootDiskCommands, GUEST_GROUP, HVM_HARDWARE, KERNEL_ARGUMENTS } from "./guest-boot.ts";
import { GUEST_SUBNET } from "./lan-client.ts";
import { LAN } from "./network.ts";
import { writeLines } from "./shell.ts";
import type { XenClusterParts } from "./xen-cluster.ts";
import type { XenHost } from "./xen-host.ts";

export type XlGuest = {
  type: "pvh" | "hvm";
  memoryMib: number;
  /** Further lines of its file. */
  settings?: readonly string[];
  kernelArguments?: readonly string[];
  /** After the boot, its balloon shrinks it to this size. */
  targetMib?: number;
  /** It does not know that it runs on Xen, and uses the disks, card and serial port that QEMU emulates. */
  lacksPvDrivers?: boolean;
  /** A command that succeeds only in such a guest. */
  proof?: string;
};

export type XlGuestName = "linux" | "shop" | "legacy" | "uefi" | "large";

export const XL_GUESTS: Readonly<Record<XlGuestName, XlGuest>> = {
  linux: { type: "pvh", memoryMib: 152, targetMib: 128, settings: ["vcpus = 2"] },
  shop: { type: "hvm", memoryMib: 128 },
  legacy: {
    type: "hvm",
    memoryMib: 152,
    settings: ["xen_platform_pci = 0", 'serial = "pty"'],
    kernelArguments: ["emulated=1", "nopv", "no_timer_check", "console=ttyS0"],
    lacksPvDrivers: true,
    proof: "! ls /sys/bus/xen/devices/* 2>/dev/null",
  },
  uefi: {
    type: "hvm",
    memoryMib: 200,
    // The firmware polls its keyboard in timer ticks. With two other modes, it hung there or rebooted.
    settings: ['firmware = "uefi"', 'timer_mode = "delay_for_missed_ticks"'],
    proof: "[ -d /sys/firmware/efi ]",
  },
  // Xen gives it only the pages that it touches. An emulated host would need hours to read all of them.
  // With 216 MiB, its balloon cannot take the rest, and its kernel panics.
  large: {
    type: "hvm",
    memoryMib: 288,
    settings: ["maxmem = 4200"],
    kernelArguments: ["init_on_alloc=0", "xen_scrub_pages=0", "swiotlb=noforce"],
    proof: "grep -q '^100000000-.*System RAM' /proc/iomem",
  },
};

/** Only the first host's processor has this feature. The guests' files hide it. */
export const RARE_FEATURE = "adx";
const DISK_MIB = { boot: 24, root: 20, second: 4 };
const OVERHEAD_MIB = 96;
/** Little work, because all guests share one emulated processor with dom0. */
const WORK = [
  "memory_mib=1",
  "files=4",
  "beat_ms=0",
  "status_ms=5000",
  "pages_per_s=2",
  "blocks_per_s=1",
  "files_per_s=0",
];

/** Each host has memory for all guests twice, which their take-over needs. */
export function hostsFor(names: readonly XlGuestName[]): Partial<XenClusterParts> {
  const guestMemoryMib = names.reduce((sum, name) => sum + XL_GUESTS[name].memoryMib + OVERHEAD_MIB, 0);
  return { guestMemoryMib, guestCount: 2, hasVolumes: true, rareFeatures: [RARE_FEATURE] };
}

export function addressOf(name: string): string {
  return `${GUEST_SUBNET}.${100 + Object.keys(XL_GUESTS).indexOf(name)}`;
}

export function xlFileOf(name: XlGuestName): string {
  return `/root/${name}.cfg`;
}

/** Makes the guest's volumes and its file. xl chooses the MAC address. */
export async function makeXlGuest(host: XenHost, name: XlGuestName, vlan?: number): Promise<void> {
  const { type, memoryMib, lacksPvDrivers, settings = [] } = XL_GUESTS[name];
  const card = [
    `bridge=${LAN}`,
    lacksPvDrivers ? "model=rtl8139" : "type=vif",
    ...(vlan ? [`vlan=${vlan}`] : []),
  ];
  const disks: string[] = [];
  for (const [disk, mib] of Object.entries(DISK_MIB).slice(type === "hvm" ? 0 : 1))
    disks.push(await makeVolume(host, { name: `${name}-${disk}`, sizeBytes: mib << 20 }));
  const { initrd, append } = bootOf(host, name);
  const lines = [
    ...[`name = "${name}"`, `type = "${type}"`, `memory = ${memoryMib}`, 'tsc_mode = "native"'],
    ...(type === "hvm"
      ? HVM_HARDWARE
      : ['kernel = "/lab/vmlinuz"', `ramdisk = "${initrd}"`, `extra = "${append}"`]),
    `disk = [ ${disks.map((path, index) => `"${path},raw,xvd${"abc"[index]},rw"`).join(", ")} ]`,
    `vif = [ "${card.join(", ")}" ]`,
    `cpuid = "host,${RARE_FEATURE}=0"`,
    ...settings,
  ];
  const make = [
    ...(type === "hvm" ? bootDiskCommands(disks[0]!, { initrd, append }) : []),
    ...(append.includes("volume_group=") ? [] : [`mke2fs -q -F -t ext4 ${disks.at(-2)}`]),
    writeLines(xlFileOf(name), lines),
  ];
  await host.must(make.join(" &&\n"));
}

/** On a Debian host, a PVH guest keeps its files in a volume group of its own. */
function bootOf(host: XenHost, name: XlGuestName): Boot {
  const { type, lacksPvDrivers, kernelArguments = [] } = XL_GUESTS[name];
  const shared = [...KERNEL_ARGUMENTS, ...WORK.map((each) => `work.${each}`), `address=${addressOf(name)}`];
  const boot = (kind: string, ...words: string[]): Boot => ({
    initrd: `/lab/${kind}-initrd.gz`,
    append: [...shared, ...words, ...kernelArguments].join(" "),
  });
  const disks = ["data_disk=xvdb", "block_disk=xvdc"];
  if (lacksPvDrivers) return boot("emulated", ...disks);
  if (type === "hvm") return boot("guest", ...disks);
  return host.isDebian ? boot("volume", `volume_group=${GUEST_GROUP}`) : boot("guest");
}
