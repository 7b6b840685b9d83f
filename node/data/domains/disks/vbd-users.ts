/** Finds other users of the file or device of a disk: two writers would destroy each other's data. */

import { findOpenElsewhere, lastNodeOf, nodeOfPath } from "../../../../storage/files/file-identity.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { hasNoWriter } from "../../../system/file-writers.ts";
import { hostsUseOf } from "./device-use.ts";

/**
 * Throws VBD_BUSY if another process has the file open for writing, or if this host itself uses the device, for example
 * for a file system or for a VM that xl runs: we could not track these writes. `isNew`: the file or device becomes a
 * disk only now.
 */
export async function refuseOpenElsewhere(
  path: string,
  { vbd = path, isNew = false }: { vbd?: string; isNew?: boolean } = {},
): Promise<void> {
  const [opener] = (await hasNoWriter(path)) ? [] : await findOpenElsewhere(path);
  const holder =
    opener === undefined
      ? hostsUseOf(path, { isNew })
      : `process ${opener.pid} (${opener.command}), which has it open for writing`;
  if (holder !== undefined) throw new NodeError("VBD_BUSY", { vbd, holder });
}

/**
 * Throws VBD_BUSY if one of `vbds` also belongs to another VM, even if that is off or uses another path to the file.
 * `among`: selects the VMs to check.
 */
export async function refuseOtherDomains(
  { domains, vbds: known }: Pick<Metadata, "domains" | "vbds">,
  vbds: readonly VbdRecord[],
  among: (domain: DomainRecord) => boolean = () => true,
): Promise<void> {
  const nodes = new Map(vbds.map((vbd) => [nodeOfPath(vbd.path), vbd]));
  nodes.delete(undefined);
  for (const { domain: id, path } of await known.list()) {
    const vbd = nodes.get(await lastNodeOf(path));
    if (vbd === undefined || id === vbd.domain) continue;
    const other = await domains.get(id);
    if (other === undefined || !among(other)) continue;
    throw new NodeError("VBD_BUSY", {
      vbd: `${vbd.name} (${vbd.path})`,
      holder: `VM ${other.name}`,
      domain: other.name,
      id,
    });
  }
}
