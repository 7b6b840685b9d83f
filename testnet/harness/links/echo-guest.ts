/** A Linux for QEMU that answers pings, and sends back whatever it gets on TCP port 7. */

import { appendFile, copyFile, mkdir } from "node:fs/promises";
import { join } from "node:path";
import { gzipSync } from "node:zlib";
import { type GuestImage, MODE, newcArchive } from "../../hosts/qemu/guest-image.ts";

export const ECHO_GUEST = { mac: "52:54:00:00:00:50", ip: "192.168.1.50", port: 7 };

/** The kernel passes `address` and `router` from its command line. */
const START = `#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in $(cat /modules/order); do insmod "/modules/$module"; done
ip link set eth0 up
ip addr add $address/24 dev eth0
[ -z "$router" ] || { ip route add default via $router; ping -c1 -W1 $router; }
exec nc -ll -p ${ECHO_GUEST.port} -e cat
`;

/** Puts the guest's kernel and initramfs into a folder, which the setting `qemu.kernelFolder` can then name. */
export async function writeEchoGuest(folder: string, image: GuestImage): Promise<void> {
  await mkdir(folder, { recursive: true });
  await copyFile(image.kernel, join(folder, "vmlinuz"));
  await copyFile(image.initrd, join(folder, "initrd.img"));
  // The kernel unpacks one archive after the other.
  const start = { path: "start", mode: MODE.executable, data: Buffer.from(START) };
  await appendFile(join(folder, "initrd.img"), gzipSync(newcArchive([start])));
}

/** Returns the guest's settings, with a card on the bridge. */
export function echoGuestConfig(
  bridge: string,
  { mac, ip, router = "" }: { mac: string; ip: string; router?: string } = ECHO_GUEST,
): string {
  return JSON.stringify({
    kernel: "vmlinuz",
    initrd: "initrd.img",
    append: `console=ttyS0 rdinit=/start quiet address=${ip} router=${router}`,
    nics: [{ mac, backend: { type: "bridge", bridge } }],
  });
}
