/**
 * `npm run unpack -- [libvirt] [modular] [xen] [all]` unpacks programs for tests and labs into the project's cache folder,
 * and installs nothing. It always unpacks QEMU and libvirt's newest schemas. `modular` builds libvirt's modular daemons,
 * and `xen` unpacks Xen's tools. A test that lacks its program is skipped.
 */

import { messageOf } from "../../protocol/errors.ts";
import { USUAL_RELEASES, unpackLibvirt } from "./libvirt/host-root.ts";
import { libvirtLacks } from "./libvirt/libvirt-hosts.ts";
import { buildModularDaemons } from "./libvirt/modular-daemons.ts";
import { unpackNewestSchemas } from "./libvirt/newest-schema.ts";
import { guestParts } from "./qemu/qemu-cluster.ts";
import { XEN_CACHE, xenPackages } from "./xen/packages.ts";

const isNamed = (part: string): boolean => process.argv.includes(part) || process.argv.includes("all");

async function unpackPackages(): Promise<void> {
  await guestParts(console.log);
  // An old machine may lack the key with which Debian signs its unstable release.
  await unpackNewestSchemas().catch((error: unknown) =>
    console.log(`libvirt's newest schemas were not fetched: ${messageOf(error)}`),
  );
  if (isNamed("xen")) await xenPackages(XEN_CACHE, console.log);
  if (isNamed("libvirt") || isNamed("modular")) {
    await unpackLibvirt(USUAL_RELEASES);
    const lack = libvirtLacks();
    if (lack !== undefined) console.log(`libvirt hosts cannot run here: there is no ${lack}`);
  }
}

// Each of the two keeps one core busy.
await Promise.all([unpackPackages(), isNamed("modular") && buildModularDaemons()]);
