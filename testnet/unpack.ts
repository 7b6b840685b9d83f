/**
 * `npm run unpack [libvirt]` unpacks QEMU, libvirt's newest schemas, and libvirt if it is named, into the project's
 * cache folder. The tests that need them are skipped without them. `npm run unpack modular` also builds libvirt's
 * modular daemons.
 */

import { messageOf } from "../protocol/errors.ts";
import { unpackLibvirt } from "./libvirt/host-root.ts";
import { libvirtLacks } from "./libvirt/libvirt-hosts.ts";
import { buildModularDaemons } from "./libvirt/modular-daemons.ts";
import { unpackNewestSchemas } from "./libvirt/newest-schema.ts";
import { guestParts } from "./qemu/qemu-cluster.ts";

await guestParts(console.log);
// An old machine may lack the key with which Debian signs its unstable release.
await unpackNewestSchemas().catch((error: unknown) =>
  console.log(`libvirt's newest schemas were not fetched: ${messageOf(error)}`),
);
if (process.argv.includes("modular")) await buildModularDaemons();
if (process.argv.includes("libvirt") || process.argv.includes("modular")) {
  await unpackLibvirt("12");
  const lack = libvirtLacks();
  if (lack !== undefined) console.log(`libvirt hosts cannot run here: there is no ${lack}`);
}
