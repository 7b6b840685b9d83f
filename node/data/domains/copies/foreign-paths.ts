/** Lets a replica give up a path that leads to other data by now. Its disk then counts as lost, and gets a new copy. */

import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { WithGate } from "../disks/gate/gate.ts";
import { placeOf } from "./arriving-places.ts";

export type ForeignPathsDeps = WithGate & {
  self: string;
  metadata: Metadata;
  paths: HostPaths;
  domains: { hypervisor(kind: string): Hypervisor };
};

/**
 * Call this before a recovery point or a migration writes to the VM's replica. Until then the record keeps the path, so
 * a drive that has only changed its name can be given back. Throws FILE_UNUSABLE if a file cannot be read.
 */
export async function forgetForeignPaths(deps: ForeignPathsDeps, id: string): Promise<void> {
  const { metadata, paths, domains, self } = deps;
  const { gate } = domains.vbds;
  const known = await metadata.domains.get(id);
  if (known?.owner === self) return;
  for (const record of await metadata.vbds.list(id)) {
    const { foreign } = await gate.examine(record);
    if (foreign === undefined) continue;
    const { identity: _identity, ...vbd } = record;
    if (known?.vbds.some(({ name }) => name === vbd.name)) {
      const host = { hypervisor: domains.hypervisor(known.hypervisor), paths };
      const next = { ...vbd, path: await placeOf(host, known, { ...vbd, known: undefined }) };
      await gate.expect(next);
      await metadata.journal.commit({ vbds: [next] });
    } else await metadata.vbds.remove(id, vbd.name, { sync: true });
    await gate.forgetPath(vbd, foreign);
  }
}
