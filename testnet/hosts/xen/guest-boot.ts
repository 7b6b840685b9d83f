/** How the lab's guests boot. */

import { writeLines } from "./shell.ts";

/** The path of a guest's initramfs on its host, and its kernel's arguments. */
export type Boot = { initrd: string; append: string };

export const KERNEL_ARGUMENTS: readonly string[] = [
  ...["console=hvc0", "quiet", "mitigations=off", "nokaslr", "random.trust_cpu=on", "panic=1"],
];
/** The name of the volume group that a guest makes on its first disk, if its hosts run Debian's system. */
export const GUEST_GROUP = "inner";
/**
 * The guest needs a device model (a QEMU process that emulates its hardware), but no screen. The BIOS reads from an AHCI disk
 * by DMA. From an IDE disk it would read octet by octet, which takes minutes on an emulated host.
 */
export const HVM_HARDWARE: readonly string[] = ['vga = "none"', "vnc = 0", "usb = 0", 'hdtype = "ahci"'];

/** Returns the commands that fill a disk from which a BIOS or UEFI's shell boots the guest. */
export function bootDiskCommands(disk: string, { initrd, append }: Boot): string[] {
  const loader = ["default linux", "label linux", "kernel vmlinuz", "initrd guest.gz", `append ${append}`];
  return [
    writeLines("/tmp/syslinux.cfg", loader),
    writeLines("/tmp/startup.nsh", ["fs0:", `vmlinuz initrd=guest.gz ${append}`]),
    `mkfs.fat ${disk} && mcopy -i ${disk} /lab/vmlinuz ::vmlinuz && mcopy -i ${disk} ${initrd} ::guest.gz`,
    `mcopy -i ${disk} /tmp/syslinux.cfg /tmp/startup.nsh :: && syslinux --install ${disk}`,
  ];
}
