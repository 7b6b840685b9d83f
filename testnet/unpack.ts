/**
 * `npm run unpack [libvirt]` unpacks QEMU, and libvirt if it is named, into the project's cache folder. The tests that
 * need them are skipped without them.
 */

import { unpackLibvirt } from "./libvirt/host-root.ts";
import { libvirtLacks } from "./libvirt/libvirt-hosts.ts";
import { guestParts } from "./qemu/qemu-cluster.ts";

await guestParts(console.log);
if (process.argv.includes("libvirt")) {
  await unpackLibvirt("12");
  const lack = libvirtLacks();
  if (lack !== undefined) console.log(`libvirt hosts cannot run here: there is no ${lack}`);
}
