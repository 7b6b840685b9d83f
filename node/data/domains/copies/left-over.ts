/**
 * Lists and deletes files of VMs that this host keeps but does not use: old copies kept because a source did not prove
 * its ownership, files of an aborted first migration, disks removed from their VM, a fenced VM's disks, and kept
 * memory. While a VM migrates to this host, none of its files is listed or deleted: the migration may use them.
 */

import { existsSync } from "node:fs";
import { rm } from "node:fs/promises";
import { dirname } from "node:path";
import { occupiedBytes } from "../../../../storage/files/path-size.ts";
import { migrationsWhere } from "../../../../storage/metadata/journal-queries.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, KeptCopy, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { LeftOver } from "../../../ipc/data-side.ts";
import { asideDisks, removeAsideDisks } from "./aside-disks.ts";
import { type PurgeDeps, removeDomain } from "./purge.ts";

type LeftOverDeps = PurgeDeps & { self: string };

/**
 * True if Sojourn created the old copy's file. A file outside the VM's folder counts only if a disk record named it.
 */
function isOwnCopy(deps: PurgeDeps, { domain, name }: VbdRecord, { path, before }: KeptCopy): boolean {
  const isRecorded = before !== undefined || dirname(path) === deps.paths.domainFolder(domain);
  return isRecorded && deps.domains.vbds.gate.isOwn({ domain, name, path });
}

export async function leftOverOf(deps: LeftOverDeps): Promise<LeftOver[]> {
  const { metadata, self } = deps;
  const arriving = await arrivingDomains(metadata);
  const found: (Omit<LeftOver, "bytes"> & { isOwn: boolean })[] = [];
  for (const vbd of await metadata.vbds.list()) {
    const { domain, name, path, kept = [] } = vbd;
    if (arriving.has(domain)) continue;
    const isOwn = deps.domains.vbds.gate.isOwn(vbd);
    for (const copy of kept) {
      const { path: former, generation, reason } = copy;
      found.push({
        domain,
        path: former,
        isOwn: isOwnCopy(deps, vbd, copy),
        generation,
        reason: `kept, because the host that sent the VM here did not prove that it owned it: ${reason}`,
      });
    }
    const record = await metadata.domains.get(domain);
    if (record !== undefined) {
      if (!record.vbds.some((each) => each.name === name))
        found.push({ domain, path, isOwn, generation: 0, reason: `${record.name} has no disk ${name}` });
      continue;
    }
    const { reason = "a migration to this host was cut short" } =
      (await metadata.replicas.get(domain, self)) ?? {};
    found.push({ domain, path, isOwn, generation: 0, reason });
  }
  for (const { domain, path, isOwn, generation, isIncomplete } of await asideDisks(deps)) {
    const why = isIncomplete
      ? "the VM was given up in post-copy; it may lack blocks, and"
      : "another host took the VM over; it";
    const reason = `set aside when ${why} may have writes that the VM lacks`;
    if (!arriving.has(domain)) found.push({ domain, path, isOwn, generation, reason });
  }
  for (const { id: domain, owner } of await metadata.domains.list()) {
    const reason = "its memory when it left this host, which shortens a migration back";
    if (owner !== self && !arriving.has(domain))
      found.push({ domain, path: deps.paths.keptMemory(domain), isOwn: true, generation: 0, reason });
  }
  return found
    .filter(({ path }) => existsSync(path))
    .map(({ isOwn, ...each }) => ({
      ...each,
      bytes: occupiedBytes(each.path),
      ...(!isOwn && { stays: true }),
    }));
}

/**
 * Deletes what `leftOverOf` lists of the VM, except for files and devices that Sojourn did not create, or that the
 * gate keeps. Returns the paths of those. The caller holds the VM's lock and `filesOf`.
 */
export async function removeLeftOver(deps: LeftOverDeps, domain: string): Promise<string[]> {
  const { metadata } = deps;
  if ((await arrivingDomains(metadata)).has(domain)) return [];
  await rm(deps.paths.keptMemory(domain), { force: true });
  const left = await removeAsideDisks(deps, domain);
  for (const { kept = [], ...vbd } of await metadata.vbds.list(domain)) {
    for (const copy of kept) {
      const { path, before: { identity } = {} } = copy;
      const file = { domain, name: vbd.name, path, ...(identity && { identity }) };
      const options = { isLeftOver: true, isOwn: isOwnCopy(deps, vbd, copy) };
      if (!(await deps.domains.vbds.gate.remove(file, options))) left.push(path);
    }
    if (kept.length > 0) await metadata.journal.commit({ vbds: [vbd satisfies VbdRecord] });
  }
  const record = await metadata.domains.get(domain);
  if (record !== undefined) return [...left, ...(await removeFormerVbds(deps, record))];
  return [...new Set([...left, ...(await removeDomain(deps, domain))])];
}

/** Deletes this host's old copies of disks that the VM no longer has. */
async function removeFormerVbds(deps: LeftOverDeps, record: DomainRecord): Promise<string[]> {
  const { metadata, paths } = deps;
  const { id, vbds } = record;
  const left: string[] = [];
  const copies = await metadata.vbds.list(id);
  const present = copies.filter(({ name }) => vbds.some((vbd) => vbd.name === name));
  for (const copy of copies.filter((each) => !present.includes(each))) {
    const { name, path } = copy;
    // If the user has deleted the file, a present disk may have got its path since.
    const isUnused = present.every((disk) => disk.path !== path);
    if (isUnused && !(await deps.domains.vbds.gate.remove(copy, { isLeftOver: true }))) left.push(path);
    for (const log of [paths.dirtyLog(id, name), paths.presenceLog(id, name), paths.sums(id, name)])
      await rm(log, { force: true });
    await metadata.vbds.remove(id, name, { sync: true });
  }
  return left;
}

/** The VMs that are migrating to this host. */
async function arrivingDomains(metadata: Metadata): Promise<Set<string>> {
  const arriving = await migrationsWhere(metadata, "writesHere");
  return new Set(arriving.map(({ domain }) => domain));
}
