/**
 * Lists files of VMs that this host keeps but does not use: old copies kept because a source did not prove
 * its ownership, files of an aborted first migration, disks removed from their VM, a fenced VM's disks, and kept
 * memory. While a VM migrates to this host, none of its files is listed or deleted: the migration may use them.
 */

import { existsSync } from "node:fs";
import { rm } from "node:fs/promises";
import { dirname } from "node:path";
import { occupiedBytes } from "../../../../storage/files/path-size.ts";
import { migrationsWhere } from "../../../../storage/metadata/journal-queries.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { KeptCopy, VbdRecord } from "../../../../storage/metadata/records.ts";
import { asideDisks, removeAsideDisk } from "./aside-disks.ts";
import type { LeftOverItem } from "./left-over-items.ts";
import { type PurgeDeps, removeDomain } from "./purge.ts";

type LeftOverDeps = PurgeDeps & { self: string };

/**
 * True if Sojourn created the old copy's file. A file outside the VM's folder counts only if a disk record named it.
 */
function isOwnCopy(deps: PurgeDeps, { domain, name }: VbdRecord, { path, before }: KeptCopy): boolean {
  const isRecorded = before !== undefined || dirname(path) === deps.paths.domainFolder(domain);
  return isRecorded && deps.domains.vbds.gate.isOwn({ domain, name, path });
}

type File = { path: string; isOwn: boolean; generation?: number; reason: string };

/** An item with one file. `remove` returns whether the file is gone. */
function itemOf(
  kind: LeftOverItem["kind"],
  domain: string,
  { isOwn, generation = 0, ...file }: File,
  remove: () => Promise<boolean>,
): LeftOverItem {
  const { path } = file;
  const files = existsSync(path)
    ? [{ ...file, generation, bytes: occupiedBytes(path), ...(!isOwn && { stays: true as const }) }]
    : [];
  return { kind, domain, files, remove: async () => ((await remove()) ? [] : [path]) };
}

/** The caller holds `locks.files` while it removes an item. */
export async function leftOverOf(deps: LeftOverDeps): Promise<LeftOverItem[]> {
  const { metadata, self } = deps;
  const items: LeftOverItem[] = [];
  for (const vbd of await metadata.vbds.list())
    items.push(...keptCopies(deps, vbd), ...(await unusedDisk(deps, vbd)));
  for (const disk of await asideDisks(deps)) {
    const { domain, path, isOwn, generation, isIncomplete } = disk;
    const why = isIncomplete
      ? "the VM was given up in post-copy; it may lack blocks, and"
      : "another host took the VM over; it";
    const reason = `set aside when ${why} may have writes that the VM lacks`;
    items.push(
      itemOf("aside-disk", domain, { path, isOwn, generation, reason }, () => removeAsideDisk(deps, disk)),
    );
    if ((await metadata.domains.get(domain)) === undefined)
      items.push({ kind: "unknown-vm", domain, files: [], remove: () => removeUnknown(deps, domain) });
  }
  for (const { id, owner } of await metadata.domains.list()) {
    const path = deps.paths.keptMemory(id);
    const reason = "its memory when it left this host, which shortens a migration back";
    const remove = (): Promise<boolean> => rm(path, { force: true }).then(() => true);
    if (owner !== self) items.push(itemOf("kept-memory", id, { path, isOwn: true, reason }, remove));
  }
  const arriving = await arrivingDomains(metadata);
  return items.filter(({ domain }) => !arriving.has(domain)).map((item) => unlessArriving(metadata, item));
}

/** A migration may have begun since the item was listed. */
function unlessArriving(metadata: Metadata, item: LeftOverItem): LeftOverItem {
  const remove = async (): Promise<readonly string[]> => {
    const isArriving = (await arrivingDomains(metadata)).has(item.domain);
    return isArriving ? item.files.map(({ path }) => path) : item.remove();
  };
  return { ...item, remove };
}

function keptCopies(deps: LeftOverDeps, vbd: VbdRecord): LeftOverItem[] {
  const { metadata } = deps;
  const { domain, name } = vbd;
  return (vbd.kept ?? []).map((copy) => {
    const { path, generation, before: { identity } = {} } = copy;
    const isOwn = isOwnCopy(deps, vbd, copy);
    const reason = `kept, because the host that sent the VM here did not prove that it owned it: ${copy.reason}`;
    return itemOf("kept-copy", domain, { path, isOwn, generation, reason }, async () => {
      const file = { domain, name, path, ...(identity && { identity }) };
      const isDeleted = await deps.domains.vbds.gate.remove(file, { isLeftOver: true, isOwn });
      const { kept: all = [], ...record } = (await metadata.vbds.get(domain, name))!;
      const kept = all.filter((each) => each.path !== path);
      await metadata.journal.commit({ vbds: [{ ...record, ...(kept.length > 0 && { kept }) }] });
      return isDeleted;
    });
  });
}

/** Returns the disk's own file, if the VM no longer has the disk, or has never arrived. */
async function unusedDisk(deps: LeftOverDeps, vbd: VbdRecord): Promise<LeftOverItem[]> {
  const { metadata, self } = deps;
  const { domain, name, path } = vbd;
  const isOwn = deps.domains.vbds.gate.isOwn(vbd);
  const record = await metadata.domains.get(domain);
  if (record?.vbds.some((each) => each.name === name)) return [];
  if (record !== undefined) {
    const reason = `${record.name} has no disk ${name}`;
    return [itemOf("former-disk", domain, { path, isOwn, reason }, () => removeFormerVbd(deps, vbd))];
  }
  const { reason = "a migration to this host was cut short" } =
    (await metadata.replicas.get(domain, self)) ?? {};
  return [
    {
      ...itemOf("unknown-vm", domain, { path, isOwn, reason }, async () => false),
      remove: () => removeUnknown(deps, domain),
    },
  ];
}

/** Deletes all disks, records and the folder of a VM that has no record here. */
async function removeUnknown(deps: LeftOverDeps, domain: string): Promise<string[]> {
  const isKnown = (await deps.metadata.domains.get(domain)) !== undefined;
  return isKnown
    ? (await deps.metadata.vbds.list(domain)).map(({ path }) => path)
    : removeDomain(deps, domain);
}

/** Deletes this host's old copy of a disk, unless the VM has that disk again. */
async function removeFormerVbd(deps: LeftOverDeps, copy: VbdRecord): Promise<boolean> {
  const { metadata, paths } = deps;
  const { domain: id, name, path } = copy;
  const { vbds = [] } = (await metadata.domains.get(id)) ?? {};
  const present = (await metadata.vbds.list(id)).filter((each) => vbds.some((vbd) => vbd.name === each.name));
  if (present.some((disk) => disk.name === name)) return false;
  // If the user has deleted the file, a present disk may have got its path since.
  const isUnused = present.every((disk) => disk.path !== path);
  const isGone = !isUnused || (await deps.domains.vbds.gate.remove(copy, { isLeftOver: true }));
  for (const log of [paths.dirtyLog(id, name), paths.presenceLog(id, name), paths.sums(id, name)])
    await rm(log, { force: true });
  await metadata.vbds.remove(id, name, { sync: true });
  return isGone;
}

/** The VMs that are migrating to this host. */
async function arrivingDomains(metadata: Metadata): Promise<Set<string>> {
  const arriving = await migrationsWhere(metadata, "writesHere");
  return new Set(arriving.map(({ domain }) => domain));
}
