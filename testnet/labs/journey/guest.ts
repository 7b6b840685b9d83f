/**
 * The guest of the journey: the Linux of `npm run testnet -- libvirt`, which writes to its disks and its memory and checks them,
 * with a fixed address and an echo server. As with a cloud image, its root disk is an overlay on a shared base image.
 */

import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { gzipSync } from "node:zlib";
import { IMAGES, makeBootDisk, UEFI } from "../../hosts/libvirt/install.ts";
import type { LibvirtHosts } from "../../hosts/libvirt/libvirt-hosts.ts";
import { GuestConsole } from "../../hosts/qemu/guest-console.ts";
import { makeFileSystem } from "../../hosts/qemu/guest-disk.ts";
import { type GuestImage, MODE, newcArchive } from "../../hosts/qemu/guest-image.ts";

export const GUEST = { name: "web", address: "192.168.1.50", echoPort: 7 };

const PLAIN_INIT = join(import.meta.dirname, "..", "..", "hosts", "qemu", "guest", "init");
const INIT = `#!/bin/busybox sh
(
  until /bin/busybox ip address add ${GUEST.address}/24 dev eth0 2>/dev/null; do /bin/busybox sleep 0.2; done
  exec /bin/busybox nc -ll -p ${GUEST.echoPort} -e /bin/busybox cat
) &
exec /plain-init
`;

/** Installs the guest on the host with `virt-install`, with its card on `bridge`, and starts it. */
export async function startGuest(
  hosts: LibvirtHosts,
  host: string,
  { image, bridge }: { image: GuestImage; bridge: string },
): Promise<void> {
  const [base, root, second, boot] = ["base.img", "web.qcow2", "web-second.img", "web-boot.img"].map(
    (file) => `${IMAGES}/${file}`,
  ) as [string, string, string, string];
  await makeFileSystem(hosts.path(host, base), 96 << 20, { fillBytes: 16 << 20 });
  await hosts.run(host, "qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", base, root);
  await hosts.run(host, "qemu-img", "create", "-q", "-f", "raw", second, "32M");
  const initrd = hosts.path(host, "/var/tmp/initrd");
  await writeFile(initrd, await withEchoServer(image));
  await makeBootDisk(hosts, host, { path: boot, image: { ...image, initrd } });
  const xml = await hosts.run(
    host,
    ...["virt-install", "--connect", "qemu:///system", "--print-xml", "--import", "--name", GUEST.name],
    ...["--osinfo", "debian11", "--virt-type", "qemu", "--memory", "256", "--vcpus", "1"],
    ...["--boot", UEFI, "--tpm", "none", "--graphics", "none", "--network", `bridge=${bridge}`],
    ...["--disk", `${root},bus=virtio,format=qcow2`, "--disk", `${second},bus=virtio,format=raw`],
    ...["--disk", `${boot},bus=virtio,format=raw,boot.order=1`],
  );
  await writeFile(hosts.path(host, "/var/tmp/domain.xml"), xml);
  await hosts.virsh(host, `define /var/tmp/domain.xml; start ${GUEST.name}`);
}

/** Waits until the guest works on the host, and lets it check its disks and its memory. Returns the number of errors. */
export async function verifyGuest(hosts: LibvirtHosts, host: string): Promise<number> {
  const console = GuestConsole.onTerminal(await hosts.virsh(host, "ttyconsole", GUEST.name));
  try {
    await console.next(({ type }) => type === "status");
    console.say("verify");
    return (await console.next(({ type }) => type === "verified")).errors ?? Number.NaN;
  } finally {
    console.close();
  }
}

/** The kernel unpacks one archive after the other, so the second one replaces `init`. */
async function withEchoServer({ initrd }: GuestImage): Promise<Buffer> {
  const more = newcArchive([
    { path: "dev/null", mode: MODE.characterDevice, data: Buffer.alloc(0), device: { major: 1, minor: 3 } },
    { path: "plain-init", mode: MODE.executable, data: await readFile(PLAIN_INIT) },
    { path: "init", mode: MODE.executable, data: Buffer.from(INIT) },
  ]);
  return Buffer.concat([await readFile(initrd), gzipSync(more)]);
}
