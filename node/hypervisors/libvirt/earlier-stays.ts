/**
 * Remembers each VM's definition as this host's libvirt had it, so that a VM that returns gets back the parts that belong to
 * this host (host-parts.ts). Only text from this host's libvirt is stored here, in `<folder>/<the VM's UUID>`.
 *
 * The definition holds only for the disks that the VM had here. Its labels fit only those files, and a source that has not
 * proved that it owns the VM gets new files. So such a source cannot take over a VM's right to run as root.
 */

import { readFileSync, statSync } from "node:fs";
import { mkdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { quietly } from "../../../protocol/errors.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { parseXml, type XmlElement } from "./xml.ts";

const Stay = z.object({
  /** The VM's id in Sojourn. */
  id: z.string(),
  definition: z.string(),
  disks: z.array(z.object({ path: z.string(), identity: z.string() })),
});
type Stay = z.infer<typeof Stay>;

/** A VM on this host. The paths of its disks are not known before it arrives. */
type Vm = { id: string; vbds: readonly { path?: string }[] };

export class EarlierStays {
  readonly #folder: string;

  constructor(dataDir: string) {
    this.#folder = join(dataDir, "libvirt", "stays");
  }

  /** Stores the definition that this host's libvirt has printed. It is durable when this resolves. */
  async remember(uuid: string, { id, vbds }: Vm, definition: string): Promise<void> {
    const disks = vbds.map(({ path = "" }) => ({ path, identity: identityOf(path) }));
    const text = JSON.stringify({ id, definition, disks } satisfies Stay);
    if (text === JSON.stringify(this.#read(uuid))) return;
    await mkdir(this.#folder, { recursive: true, mode: 0o700 });
    await replaceFile(join(this.#folder, uuid), text);
  }

  /**
   * Returns the definition that the VM had here; undefined if it was never here, or if a disk's file was replaced.
   * Without `vm`, assumes that the VM returns to its old disks.
   */
  definitionOf(uuid: string, vm?: Vm): XmlElement | undefined {
    const stay = this.#read(uuid);
    if (stay === undefined || stay.disks.some(({ path, identity }) => identityOf(path) !== identity))
      return undefined;
    const isOld = ({ path }: { path?: string }): boolean => stay.disks.some((disk) => disk.path === path);
    const hasOnlyGained = stay.disks.length > 0 && vm?.vbds.filter(isOld).length === stay.disks.length;
    return vm === undefined || (vm.id === stay.id && (vm.vbds.every(isOld) || hasOnlyGained))
      ? parseXml(stay.definition)
      : undefined;
  }

  /** Returns the definition that this very VM had here, whatever has become of its disks. */
  textOf(uuid: string, { id }: Vm): string | undefined {
    const stay = this.#read(uuid);
    return stay?.id === id ? stay.definition : undefined;
  }

  async forget(uuid: string): Promise<void> {
    await rm(join(this.#folder, uuid), { force: true });
  }

  #read(uuid: string): Stay | undefined {
    // Without the file, the VM gets libvirt's defaults.
    return quietly(() => Stay.parse(JSON.parse(readFileSync(join(this.#folder, uuid), "utf8"))));
  }
}

/**
 * Returns an identity that distinguishes a file from a later one at the same path. A device's node is new after each
 * boot, and is never replaced by a copy.
 */
function identityOf(path: string): string {
  const facts = statSync(path, { bigint: true, throwIfNoEntry: false });
  if (facts === undefined) return "missing";
  return facts.isBlockDevice() ? "device" : `inode ${facts.ino}`;
}
