/**
 * Notes which VMs this host's libvirt has had a definition of since they came here. If libvirt lacks such a VM, an operator
 * has undefined it, or moved it with `virsh migrate`. Sojourn's own copy of the definition may then be outdated.
 *
 *     <folder>/<the VM's UUID>        empty
 *     <folder>/<the VM's UUID>.xml    Sojourn's copy, after a start was refused
 */

import { mkdir, rm, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../../storage/files/missing.ts";
import { replaceFile } from "../../system/replace-file.ts";

export class DefinedMarks {
  readonly #folder: string;

  constructor(dataDir: string) {
    this.#folder = join(dataDir, "libvirt", "defined");
  }

  async has(uuid: string): Promise<boolean> {
    return (await stat(join(this.#folder, uuid)).catch(unlessMissing)) !== undefined;
  }

  async set(uuid: string): Promise<void> {
    if (await this.has(uuid)) return;
    await mkdir(this.#folder, { recursive: true, mode: 0o700 });
    await replaceFile(join(this.#folder, uuid), "");
  }

  async clear(uuid: string): Promise<void> {
    for (const name of [uuid, `${uuid}.xml`]) await rm(join(this.#folder, name), { force: true });
  }

  /** Stores a definition for the operator to read, and to give to `virsh define`. Returns the file's path. */
  async offer(uuid: string, xml: string): Promise<string> {
    const path = join(this.#folder, `${uuid}.xml`);
    await replaceFile(path, xml);
    return path;
  }
}
