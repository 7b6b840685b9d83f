/** Creates the domains of `npm run testnet -- xen` on their first host, with Sojourn or from an xl configuration. */

import { makeVolume } from "../nested-host.ts";
import { bootDiskCommands, GUEST_GROUP, HVM_HARDWARE, KERNEL_ARGUMENTS } from "./guest-boot.ts";
import { LAN, NETWORK } from "./network.ts";
import { untilItWorks, writeLines } from "./shell.ts";
import { consolesOf, DATA_DIR, type XenHost } from "./xen-host.ts";
import { type GuestType, isJourney, type XenRunOptions } from "./xen-options.ts";

/** One of the domains that travel. */
export type Guest = { name: string; type: GuestType; mac: string };

/** No name is the beginning of another one, so that each finds its own consoles. */
const GUESTS: Readonly<Record<GuestType, Guest>> = {
  pvh: { name: "linux", type: "pvh", mac: "00:16:3e:5a:00:01" },
  hvm: { name: "shop", type: "hvm", mac: "00:16:3e:5a:00:02" },
  pv: { name: "wiki", type: "pv", mac: "00:16:3e:5a:00:03" },
  pvshim: { name: "forum", type: "pvshim", mac: "00:16:3e:5a:00:04" },
};
/** Where the logical volume with the guest's files begins on that disk. */
export const GUEST_VOLUME_BYTES = 1 << 20;
const IMAGE = "/var/lib/sojourn/image.ext4";
const IMAGES = "/var/lib/sojourn/images";
const BOOT_DISK_BYTES = 48 << 20;
const FIRST_LIFE_TIMEOUT_MS = 900_000;

export function guestOf(type: GuestType): Guest {
  return GUESTS[type];
}

/** Creates the domain. Resolves with the name of the disk that has the guest's file system. */
export function makeDomain(
  host: XenHost,
  guest: Guest,
  { options, initrd }: { options: XenRunOptions; initrd: string },
): Promise<string> {
  if (guest.type === "hvm") return takeOver(host, guest, options);
  return guest.type === "pvh"
    ? create(host, guest, { options, initrd })
    : takeOverPv(host, guest, { options, initrd });
}

type Making = { options: XenRunOptions; initrd: string };

async function create(host: XenHost, guest: Guest, { options, initrd }: Making): Promise<string> {
  const { memory } = options;
  const machine = {
    type: "pvh",
    backend: options.disks,
    kernel: "vmlinuz",
    tscMode: "native",
    vifs: [{ mac: guest.mac, bridge: bridgeOf(options) }],
  };
  const boot = bootOf(host, options, initrd);
  await host.call("create", {
    name: guest.name,
    hypervisor: "xen",
    memoryBytes: memory,
    config: JSON.stringify({ ...machine, ...boot }),
    vbds: host.isDebian ? await volumes(host, guest, options) : await files(host, options),
  });
  await host.must(`rm -f ${IMAGE}`);
  return "root";
}

/** Returns the guest's initramfs and its kernel's arguments. On a Debian host it keeps its files on a volume of its own. */
function bootOf(host: XenHost, options: XenRunOptions, initrd: string): { initrd: string; append: string } {
  const append = argumentsOf(options);
  return host.isDebian
    ? { initrd: "volume-initrd.gz", append: `${append} volume_group=${GUEST_GROUP}` }
    : { initrd, append };
}

/** Makes a domain on the host that cannot start again: its process was killed, and its disk is deleted. */
export async function makeBroken(host: XenHost): Promise<void> {
  const path = "/var/lib/sojourn/lost.img";
  await host.must(`truncate -s 16M ${path}`);
  await host.call("create", {
    name: "broken",
    hypervisor: "wasm",
    memoryBytes: 16 << 20,
    config: '{"workload":"idle"}',
    vbds: [{ name: "root", path }],
  });
  await host.must(`pkill -KILL -f guest-process && rm ${path}`);
}

/** Makes empty logical volumes for the domain. The guest makes its file system itself. */
async function volumes(
  host: XenHost,
  { name }: Guest,
  { diskSize, secondSize }: XenRunOptions,
): Promise<{ name: string; path: string }[]> {
  return [
    { name: "root", path: await makeVolume(host, { name: `${name}-root`, sizeBytes: diskSize }) },
    { name: "second", path: await makeVolume(host, { name: `${name}-second`, sizeBytes: secondSize }) },
  ];
}

async function files(
  host: XenHost,
  { diskSize, secondSize }: XenRunOptions,
): Promise<{ name: string; image?: string; sizeBytes?: number }[]> {
  await host.must(`truncate -s ${diskSize} ${IMAGE} && mke2fs -q -F -t ext4 ${IMAGE}`);
  return [
    { name: "root", image: IMAGE },
    { name: "second", sizeBytes: secondSize },
  ];
}

/**
 * Creates the domain from an existing xl configuration, as users do who already have Xen: a BIOS boots it from its
 * first disk, and its disk files stay where they are.
 */
async function takeOver(host: XenHost, guest: Guest, options: XenRunOptions): Promise<string> {
  const { memory, diskSize, secondSize } = options;
  const folder = `${IMAGES}/${guest.name}`;
  const file = fileOf(guest);
  const at = (name: string): string => `${folder}/${name}`;
  const disks = { xvda: "boot.img", xvdb: "data.ext4", xvdc: "blocks.img" };
  const disk = Object.entries(disks).map(([vdev, name]) => `"${at(name)},raw,${vdev},rw"`);
  const settings = [
    ...[`name = "${guest.name}"`, 'type = "hvm"', `memory = ${memory >> 20}`, 'tsc_mode = "native"'],
    ...HVM_HARDWARE,
    ...[
      `disk = [ ${disk.join(", ")} ]`,
      `vif = [ "mac=${guest.mac}, bridge=${bridgeOf(options)}, type=vif" ]`,
    ],
  ];
  const make = [
    `mkdir -p ${folder} && cd ${folder}`,
    writeLines(file, settings),
    `truncate -s ${BOOT_DISK_BYTES} boot.img`,
    ...bootDiskCommands("boot.img", {
      initrd: "/lab/guest-initrd.gz",
      append: `${argumentsOf(options)} data_disk=xvdb block_disk=xvdc`,
    }),
    `truncate -s ${diskSize} data.ext4 && mke2fs -q -F -t ext4 data.ext4`,
    `truncate -s ${secondSize} blocks.img`,
    `sojourn create --from-xl ${file} --address ${DATA_DIR}/api.sock`,
  ];
  await host.must(make.join(" &&\n"));
  return "xvdb";
}

/**
 * Lets xl run the domain as a PV domain, which is its default type, then shuts it down and takes it over as a PVH domain,
 * which can move. On a Debian host the domain boots as most PV domains do: pygrub reads the kernel from its first disk.
 */
async function takeOverPv(host: XenHost, guest: Guest, { options, initrd }: Making): Promise<string> {
  const boot = bootOf(host, options, initrd);
  const file = fileOf(guest);
  const consoles = consolesOf(guest.name);
  const data = host.isDebian ? await volumes(host, guest, options) : await images(host, guest, options);
  const disks = host.isDebian ? [{ path: await bootVolume(host, guest, boot) }, ...data] : data;
  const settings = [
    ...[`name = "${guest.name}"`, `memory = ${options.memory >> 20}`, 'tsc_mode = "native"'],
    ...(host.isDebian
      ? ['bootloader = "pygrub"']
      : ['kernel = "/lab/vmlinuz"', `ramdisk = "/lab/${boot.initrd}"`, `extra = "${boot.append}"`]),
    `disk = [ ${disks.map(({ path }, index) => `"${path},raw,xvd${"abc"[index]},rw"`).join(", ")} ]`,
    `vif = [ "mac=${guest.mac}, bridge=${bridgeOf(options)}" ]`,
  ];
  await host.must(`${writeLines(file, settings)} && xl create -q ${file}`);
  const firstLife = [untilItWorks(consoles), `xl shutdown -w ${guest.name}`, `rm ${consoles}`];
  await host.must(firstLife.join(" && "), { timeoutMs: FIRST_LIFE_TIMEOUT_MS });
  const way = guest.type === "pv" ? "pvh" : "pvshim";
  await host.must(`sojourn create --from-xl ${file} --type ${way} --address ${DATA_DIR}/api.sock`);
  return host.isDebian ? "xvdb" : "xvda";
}

/** Makes a logical volume with a kernel and a configuration of grub, which pygrub reads. */
async function bootVolume(
  host: XenHost,
  { name }: Guest,
  { initrd, append }: { initrd: string; append: string },
): Promise<string> {
  const path = await makeVolume(host, { name: `${name}-boot`, sizeBytes: BOOT_DISK_BYTES });
  const menu = [
    ...[
      "set default=0",
      'menuentry "Debian GNU/Linux" --class debian {',
      `linux /boot/vmlinuz ${append} data_disk=xvdb block_disk=xvdc`,
    ],
    ...["initrd /boot/initrd.img", "}"],
  ];
  const folder = `/root/${name}-boot`;
  const make = [
    `mkdir -p ${folder}/boot/grub && ${writeLines(`${folder}/boot/grub/grub.cfg`, menu)}`,
    `cp /lab/vmlinuz ${folder}/boot/vmlinuz && cp /lab/${initrd} ${folder}/boot/initrd.img`,
    `mke2fs -q -t ext4 -d ${folder} ${path} && rm -r ${folder}`,
  ];
  await host.must(make.join(" && "));
  return path;
}

/** Makes image files for the domain, the first with an empty file system. */
async function images(
  host: XenHost,
  { name }: Guest,
  { diskSize, secondSize }: XenRunOptions,
): Promise<{ path: string }[]> {
  const folder = `${IMAGES}/${name}`;
  const paths = [`${folder}/data.ext4`, `${folder}/blocks.img`] as const;
  await host.must(
    `mkdir -p ${folder} && truncate -s ${diskSize} ${paths[0]} && mke2fs -q -F -t ext4 ${paths[0]} && truncate -s ${secondSize} ${paths[1]}`,
  );
  return paths.map((path) => ({ path }));
}

function bridgeOf({ network }: XenRunOptions): string {
  return network ? NETWORK : LAN;
}

/** Returns where xl's configuration of the domain is on its first host. */
function fileOf({ name }: Guest): string {
  return `/root/${name}.cfg`;
}

/** Returns the arguments of the guest's kernel, which tell its program what to do. */
export function argumentsOf(options: XenRunOptions): string {
  const { pagesPerSecond, blocksPerSecond, filesPerSecond } = options;
  return [
    ...KERNEL_ARGUMENTS,
    ...["work.memory_mib=8", "work.files=16"],
    // Each frame takes an emulated host some milliseconds, and only a journey measures pauses.
    `work.beat_ms=${isJourney(options) ? 50 : 500}`,
    ...[`work.pages_per_s=${pagesPerSecond}`, `work.blocks_per_s=${blocksPerSecond}`],
    `work.files_per_s=${filesPerSecond}`,
  ].join(" ");
}
