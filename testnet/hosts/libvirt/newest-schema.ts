/** Takes the XML schemas of the newest libvirt that Debian has into the project's cache folder. */

import { mkdir, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { Apt, UNSTABLE } from "../qemu/packages.ts";
import { unpack } from "../xen/packages.ts";

export const SCHEMAS = join(import.meta.dirname, "..", "..", "..", ".cache", "libvirt", "newest-schemas");

/** Replaces the cached schemas, because Debian gets a new libvirt every month. */
export async function unpackNewestSchemas(): Promise<void> {
  const [work, root] = [`${SCHEMAS}.apt`, `${SCHEMAS}.apt/root`];
  const apt = await Apt.open(work, UNSTABLE);
  await apt.update();
  await apt.download([`libvirt-common/${UNSTABLE}`]);
  await mkdir(root, { recursive: true });
  for (const file of await apt.packages()) await unpack(file, root);
  await rm(SCHEMAS, { recursive: true, force: true });
  await rename(join(root, "usr/share/libvirt/schemas"), SCHEMAS);
  await rm(work, { recursive: true, force: true });
}
