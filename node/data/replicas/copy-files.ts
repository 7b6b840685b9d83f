/** Creates and enlarges the files of this host's copy of a VM, and compares its disks with the VM's. */

import { randomBytes } from "node:crypto";
import { diskLayersOf } from "../../../protocol/layers.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { withoutIdentity } from "../../../storage/metadata/own-copy.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { type HostPaths, makeDomainFolder } from "../../config/host-paths.ts";
import { enlarge } from "../domains/changes/resize-vbd.ts";
import { newFileOf, placeOf } from "../domains/copies/arriving-places.ts";
import { besideKept, type Keeping } from "../domains/copies/kept-copies.ts";
import type { HostDomains } from "../domains/host-domains.ts";

type Vbds = Pick<DomainDescription, "vbds">;

type Deps = {
  metadata: Pick<Metadata, "vbds">;
  paths: HostPaths;
  domains: Pick<HostDomains, "hypervisorFor" | "vbds">;
};

type Placing = {
  /** Awaited before a file is enlarged. */
  beforeGrowth?: () => Promise<void>;
  /** If set, a file that exists stays as it is, and the disk gets a new one beside it. */
  keeping?: Keeping | undefined;
};

/**
 * Chooses the file of each disk, and enlarges those that are too small. Returns records without identities, so that a
 * half-written file cannot be mistaken for a replica. Store them before `createFiles`: a file without a record would
 * block the next attempt.
 */
export async function placeFiles(
  { metadata, paths, domains }: Deps,
  domain: DomainDescription,
  { beforeGrowth, keeping }: Placing,
): Promise<VbdRecord[]> {
  makeDomainFolder(paths, domain.id);
  const host = { hypervisor: domains.hypervisorFor(domain), paths };
  const vbds: VbdRecord[] = [];
  for (const { name, sizeBytes } of domain.vbds) {
    const found = await metadata.vbds.get(domain.id, name);
    const path = await placeOf(host, domain, { name, sizeBytes, known: found?.path });
    const disk = { domain: domain.id, name, path, sizeBytes };
    if (keeping !== undefined && isPresent(path)) {
      vbds.push(besideKept(newFileOf(host, domain, name), found, { ...disk, ...keeping }));
      continue;
    }
    if (isPresent(path) && sizeOfPath(path) < sizeBytes) {
      await domains.vbds.gate.writing({ ...found, domain: domain.id, name, path }, async ({ link }) => {
        await beforeGrowth?.();
        enlarge(link, sizeBytes);
      });
    }
    vbds.push({
      exportToken: randomBytes(16).toString("hex"),
      ...(found && withoutIdentity(found)),
      ...disk,
    });
  }
  return vbds;
}

/** Creates the files that are missing, and returns the names of their disks. */
export async function createFiles({ domains }: Deps, vbds: readonly VbdRecord[]): Promise<string[]> {
  const missing = vbds.filter(({ path }) => !isPresent(path));
  for (const vbd of missing) await domains.vbds.gate.create(vbd);
  return missing.map(({ name }) => name);
}

/**
 * Places and creates the files for a recovery point. Returns their records, and the names of the disks whose files were
 * created now. Changes only the records of disks that get another path.
 */
export async function prepareFiles(
  deps: Deps,
  domain: DomainDescription,
  beforeGrowth: () => Promise<void>,
): Promise<{ vbds: VbdRecord[]; created: string[] }> {
  const vbds = await placeFiles(deps, domain, { beforeGrowth });
  for (const vbd of vbds.filter(({ path }) => !isPresent(path))) {
    const found = await deps.metadata.vbds.get(domain.id, vbd.name);
    if (found?.path !== vbd.path)
      await deps.metadata.vbds.put({ ...vbd, sizeBytes: (found ?? vbd).sizeBytes }, { sync: true });
  }
  return { vbds, created: await createFiles(deps, vbds) };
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
