/** Creates and enlarges the files of a replica that gets recovery points, and compares its disks with the VM's. */

import { randomBytes } from "node:crypto";
import { diskLayersOf } from "../../../protocol/layers.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { type HostPaths, makeDomainFolder } from "../../config/host-paths.ts";
import { enlarge } from "../domains/changes/resize-vbd.ts";
import { placeOf } from "../domains/copies/arriving-places.ts";
import type { HostDomains } from "../domains/host-domains.ts";

type Vbds = Pick<DomainDescription, "vbds">;

type Deps = {
  metadata: Pick<Metadata, "vbds">;
  paths: HostPaths;
  domains: Pick<HostDomains, "hypervisorFor" | "vbds">;
};

/**
 * Returns the records of the replica's disks, and the names of those whose files were created now. `beforeGrowth` is
 * awaited before a file is enlarged.
 */
export async function prepareFiles(
  { metadata, paths, domains }: Deps,
  domain: DomainDescription,
  beforeGrowth: () => Promise<void>,
): Promise<{ vbds: VbdRecord[]; created: string[] }> {
  makeDomainFolder(paths, domain.id);
  const hypervisor = domains.hypervisorFor(domain);
  const { gate } = domains.vbds;
  const vbds: VbdRecord[] = [];
  const created: string[] = [];
  for (const { name, sizeBytes } of domain.vbds) {
    const found: VbdRecord | undefined = await metadata.vbds.get(domain.id, name);
    const path = await placeOf({ hypervisor, paths }, domain, { name, sizeBytes, known: found?.path });
    // Drop the file's stored identity, so that a half-written file cannot be mistaken for a replica.
    const { identity: _identity, ...stored } = found ?? {
      domain: domain.id,
      name,
      sizeBytes,
      exportToken: randomBytes(16).toString("hex"),
      identity: undefined,
    };
    const known = { ...stored, path };
    if (!isPresent(path)) {
      // Store the record before creating the file: a file without a record would block the next attempt.
      if (found?.path !== path) await metadata.vbds.put(known, { sync: true });
      await gate.create({ ...known, sizeBytes });
      created.push(name);
    } else if (sizeOfPath(known.path) < sizeBytes) {
      await gate.writing(found ?? known, async ({ link }) => {
        await beforeGrowth();
        enlarge(link, sizeBytes);
      });
    }
    vbds.push({ ...known, sizeBytes });
  }
  return { vbds, created };
}

/** Whether `one` has a disk that `other` lacks. */
export function hasMoreVbds(one: Vbds, other: Vbds): boolean {
  return one.vbds.some(({ name }) => other.vbds.every((vbd) => vbd.name !== name));
}

/**
 * Whether a disk lies on another base image now, or on none, as after `virsh blockpull`. The replica's points name the
 * former one, which the new settings no longer allow.
 */
export function hasOtherBase(known: DomainRecord, domain: DomainDescription): boolean {
  const baseOf = (of: { config: string }, disk: string): string | undefined =>
    diskLayersOf(of, disk)[0]?.sha256;
  const kept = known.vbds.filter(({ name }) => domain.vbds.some((vbd) => vbd.name === name));
  return kept.some(({ name }) => baseOf(known, name) !== baseOf(domain, name));
}

/** Whether the stored record matches the owner's current description of the VM. */
export function isDescribed(record: DomainRecord, domain: DomainDescription): boolean {
  const keys = ["name", "hypervisor", "memoryBytes", "config"] as const;
  return keys.every((key) => record[key] === domain[key]) && haveSameVbds(record, domain);
}

/** Whether the disks have the same names, sizes, formats and base images. */
export function haveSameDisks(known: DomainRecord, domain: DomainDescription): boolean {
  return (
    haveSameVbds(known, domain) &&
    !hasOtherBase(known, domain) &&
    `${qcow2Names(known)}` === `${qcow2Names(domain)}`
  );
}

export function haveSameVbds(one: Vbds, other: Vbds): boolean {
  const facts = ({ vbds }: Vbds): string =>
    JSON.stringify(vbds.map(({ name, sizeBytes }) => [name, sizeBytes]));
  return facts(one) === facts(other);
}
