/**
 * Installs the test's Linux on a libvirt host as people do it: with `virt-install` and its defaults, UEFI, a TPM and a CD in
 * the drive. The guest boots from a small disk of its own, and its load checks the two others (qemu/guest/workload.c).
 */

import { copyFile, writeFile } from "node:fs/promises";
import { makeFileSystem } from "../qemu/guest-disk.ts";
import type { GuestImage } from "../qemu/guest-image.ts";
import type { LibvirtHosts } from "./libvirt-hosts.ts";

export const IMAGES = "/var/lib/libvirt/images";
export const CD = `${IMAGES}/tools.iso`;

export type Installation = {
  name: string;
  image: GuestImage;
  /** The format of the disk without a file system. */
  format: "raw" | "qcow2";
  /** Gives the disks a thread of their own in QEMU. */
  hasIothread: boolean;
};

const LOAD =
  "work.memory_mib=8 work.pages_per_s=500 work.blocks_per_s=100 work.files_per_s=10 work.beat_ms=0";
const BOOT_LOADER = "/usr/lib/systemd/boot/efi/systemd-bootx64.efi";
/** The boot loader is not signed. */
export const UEFI = "uefi,firmware.feature0.name=secure-boot,firmware.feature0.enabled=no";

/** Gives the host what a new installation of libvirt has: a network and a pool that are called `default`. And the CD. */
export async function furnish(hosts: LibvirtHosts, host: string): Promise<void> {
  await hosts.runInNetwork(host, "ip", "link", "add", "virbr0", "up", "type", "bridge");
  // SPICE does not listen on a host whose only address is that of loopback.
  await hosts.runInNetwork(host, "ip", "address", "add", "192.168.122.1/24", "dev", "virbr0");
  const network = "<network><name>default</name><forward mode='bridge'/><bridge name='virbr0'/></network>";
  await writeFile(hosts.path(host, "/var/tmp/network.xml"), network);
  const cd = Buffer.alloc(1 << 20);
  cd.write("\x01CD001", 0x8000);
  await writeFile(hosts.path(host, CD), cd);
  const commands = [
    ...["net-define /var/tmp/network.xml", "net-autostart default", "net-start default"],
    ...[
      `pool-define-as --name default --type dir --target ${IMAGES}`,
      "pool-autostart default",
      "pool-start default",
    ],
  ];
  await hosts.virsh(host, commands.join("; "));
}

/** Defines the domain on the host, and does not start it. */
export async function install(hosts: LibvirtHosts, host: string, what: Installation): Promise<void> {
  const { name, format, hasIothread } = what;
  const [root, second, boot] = ["root.img", `second.${format}`, "boot.img"].map(
    (file) => `${IMAGES}/${name}-${file}`,
  ) as [string, string, string];
  await makeFileSystem(hosts.path(host, root), 96 << 20);
  await hosts.run(host, "qemu-img", "create", "-q", "-f", format, second, "32M");
  await makeBootDisk(hosts, host, { path: boot, image: what.image });
  const disk = (path: string, options: string): string[] => [
    "--disk",
    `${path},bus=virtio,${options}${hasIothread ? ",driver.iothread=1" : ""}`,
  ];
  const xml = await hosts.run(
    host,
    ...["virt-install", "--connect", "qemu:///system", "--print-xml", "--import", "--name", name],
    ...["--osinfo", "debian11", "--virt-type", "qemu", "--memory", "256", "--vcpus", "1"],
    ...["--boot", UEFI, "--tpm", "emulator", "--graphics", "spice", "--watchdog", "default"],
    ...["--metadata", "title=The shop,description=Sells <things> & more"],
    ...(hasIothread ? ["--iothreads", "1"] : []),
    ...[...disk(root, "format=raw"), ...disk(second, `format=${format}`)],
    ...[...disk(boot, "format=raw,boot.order=1"), "--disk", `${CD},device=cdrom`],
  );
  await writeFile(hosts.path(host, "/var/tmp/domain.xml"), xml);
  await hosts.virsh(host, "define /var/tmp/domain.xml; pool-refresh default");
}

export async function makeBootDisk(
  hosts: LibvirtHosts,
  host: string,
  { path, image }: { path: string; image: GuestImage },
): Promise<void> {
  await hosts.run(host, "mkdir", "-p", "/var/tmp/boot/EFI/BOOT", "/var/tmp/boot/loader/entries");
  const file = (name: string): string => hosts.path(host, `/var/tmp/boot/${name}`);
  await copyFile(hosts.path(host, BOOT_LOADER), file("EFI/BOOT/BOOTX64.EFI"));
  await copyFile(image.kernel, file("linux"));
  await copyFile(image.initrd, file("initrd"));
  const entry = `linux /linux\ninitrd /initrd\noptions console=ttyS0 quiet panic=1 ${LOAD}\n`;
  await writeFile(file("loader/entries/linux.conf"), entry);
  await hosts.run(host, "sh", "-c", 'mkfs.vfat -C "$0" 32768 && mcopy -s -i "$0" /var/tmp/boot/* ::', path);
}
