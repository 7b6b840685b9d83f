/**
 * Keeps one object for each Xen VM of this host, which controls the VM's disks. All callers share it, so that only one
 * of them changes the disks at a time.
 */

import type { DomainSpec } from "../hypervisor.ts";
import type { QmpConnections } from "../qmp/qmp-connections.ts";
import { parseXenConfig } from "./config.ts";
import { XenQdisks } from "./xen-qdisks.ts";
import { type XenDisks, XenVbds } from "./xen-vbds.ts";

export class KnownDisks {
  readonly #qmp: QmpConnections;
  readonly #disks = new Map<string, XenDisks>();

  constructor(qmp: QmpConnections) {
    this.#qmp = qmp;
  }

  of({ id, vbds, config: text }: Pick<DomainSpec, "id" | "vbds" | "config">): XenDisks {
    const known = this.#disks.get(id);
    if (known !== undefined) return known;
    const config = parseXenConfig(text);
    const disks =
      config.backend === "qdisk"
        ? new XenQdisks({ id, vbds, config }, this.#qmp)
        : new XenVbds(id, vbds, { areCached: hasEmulatedDisks({ config: text }) });
    this.#disks.set(id, disks);
    return disks;
  }

  forget(id: string): void {
    this.#disks.delete(id);
  }
}

/** True if the VM's QEMU also opens its devices, through dom0's page cache, for a guest without PV drivers. */
export function hasEmulatedDisks({ config }: Pick<DomainSpec, "config">): boolean {
  return parseXenConfig(config).type === "hvm";
}

/** True if a QEMU of the VM's own serves its disks. */
export function hasQdisks({ config }: Pick<DomainSpec, "config">): boolean {
  return parseXenConfig(config).backend === "qdisk";
}
