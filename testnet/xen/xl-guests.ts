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
  /** After the boot, its balloon shrinks it to this size. */
  targetMib?: number;
};

export type XlGuestName = "linux" | "shop";

export const XL_GUESTS: Readonly<Record<XlGuestName, XlGuest>> = {
  linux: { type: "pvh", memoryMib: 152, targetMib: 128, settings: ["vcpus = 2"] },
  shop: { type: "hvm", memoryMib: 128 },
};

/** Only the first host's processor has this feature. The guests' files hide it. */
export const RARE_FEATURE = "adx";
const DISK_MIB = { boot: 16, root: 20, second: 4 };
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

/** Makes the guest's volumes and its file, and boots it. xl chooses the MAC address. */
export async function startWithXl(host: XenHost, name: XlGuestName): Promise<void> {
  const { type, memoryMib, settings = [] } = XL_GUESTS[name];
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
    `vif = [ "bridge=${LAN}, type=vif" ]`,
    `cpuid = "host,${RARE_FEATURE}=0"`,
    ...settings,
  ];
  const make = [
    ...(type === "hvm" ? bootDiskCommands(disks[0]!, { initrd, append }) : []),
    ...(append.includes("volume_group=") ? [] : [`mke2fs -q -F -t ext4 ${disks.at(-2)}`]),
    writeLines(xlFileOf(name), lines),
    `xl create -q ${xlFileOf(name)}`,
  ];
  await host.must(make.join(" &&\n"));
}

/** On a Debian host, a PVH guest keeps its files in a volume group of its own. */
function bootOf(host: XenHost, name: XlGuestName): Boot {
  const { type } = XL_GUESTS[name];
  const shared = [...KERNEL_ARGUMENTS, ...WORK.map((each) => `work.${each}`), `address=${addressOf(name)}`];
  const boot = (kind: string, ...words: string[]): Boot => ({
    initrd: `/lab/${kind}-initrd.gz`,
    append: [...shared, ...words].join(" "),
  });
  if (type === "hvm") return boot("guest", "data_disk=xvdb", "block_disk=xvdc");
  return host.isDebian ? boot("volume", `volume_group=${GUEST_GROUP}`) : boot("guest");
}
