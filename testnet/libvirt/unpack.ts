/** Unpacks libvirt into the project's cache folder, for the tests that run libvirt hosts. They are skipped without it. */

import { unpackLibvirt } from "./host-root.ts";
import { libvirtLacks } from "./libvirt-hosts.ts";

await unpackLibvirt("12");
const lack = libvirtLacks();
console.log(
  lack === undefined ? "libvirt hosts can run here" : `libvirt hosts cannot run here: there is no ${lack}`,
);
