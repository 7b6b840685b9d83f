/**
 * A source may offer blocks by their digests, and this host then looks for them on its disks. The answer tells the
 * source whether this host has a block. So this host looks only on disks whose contents the source may know: disks that
 * the administrator has named as templates, and copies of VMs that this host once handed over to the same source. A
 * certificate that both hosts have signed proves such a handover.
 */

import type { Metadata } from "../../../../storage/metadata/metadata.ts";

export type KnownDisksDeps = {
  self: string;
  metadata: Pick<Metadata, "custody" | "domains" | "replicas" | "vbds">;
  /**
   * The files and devices that the administrator has named in the setting `migration.templates`. Every source may
   * find out what they contain.
   */
  templates?: readonly string[];
};

export async function disksKnownTo(
  source: string,
  { self, metadata, templates = [] }: KnownDisksDeps,
): Promise<string[]> {
  const disks = [...templates];
  for (const replica of await metadata.replicas.list()) {
    const { domain: id, host, state } = replica;
    if (host !== self || state !== "whole") continue;
    const handover = (await metadata.custody.get(id, replica.generation + 1))?.certificate;
    const isTheirs = handover?.kind === "handover" && handover.from === self && handover.to === source;
    if (!isTheirs) continue;
    for (const { name } of (await metadata.domains.get(id))?.vbds ?? []) {
      const path = (await metadata.vbds.get(id, name))?.path;
      if (path !== undefined) disks.push(path);
    }
  }
  return disks;
}
