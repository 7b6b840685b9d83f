/**
 * Keeps a VM's old copy while a migration brings the VM, if the source has not proved that it has the VM. Such a
 * migration writes to new files. The old copy stays as it is, and the record of the disk names it. If the migration is
 * aborted, the new files are deleted and the old copy is used again. So a later migration with a proof still sends only
 * what has changed.
 */

import { randomBytes } from "node:crypto";
import { isPresent } from "../../../../storage/files/missing.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { KeptCopy, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { WithGate } from "../disks/gate/gate.ts";

/**
 * At most this many old copies of one disk are kept. Without a limit, a source that proves nothing could fill the file
 * system with them.
 */
export const KEPT_MAX = 4;

/** When and why old copies are kept. These fields of `KeptCopy` are the same for all disks of the VM. */
export type Keeping = Pick<KeptCopy, "generation" | "keptAt" | "migration" | "reason">;

/**
 * Returns the record of a disk that gets a new file, while its old copy at `path` is kept. The new file is `wanted`,
 * with a number after it if that exists.
 */
export function besideKept(
  wanted: string,
  known: VbdRecord | undefined,
  {
    domain,
    name,
    path,
    sizeBytes,
    ...keeping
  }: Pick<VbdRecord, "domain" | "name" | "path" | "sizeBytes"> & Keeping,
): VbdRecord {
  const kept: KeptCopy = { path, ...keeping };
  if (known !== undefined) {
    const { sizeBytes: formerBytes, exportToken, identity, origin } = known;
    kept.before = {
      sizeBytes: formerBytes,
      exportToken,
      ...(identity && { identity }),
      ...(origin && { origin }),
    };
  }
  const exportToken = randomBytes(16).toString("hex");
  const own = freePath(wanted, keeping.keptAt);
  return { domain, name, path: own, sizeBytes, exportToken, kept: [...(known?.kept ?? []), kept] };
}

/** Returns `wanted`, or if that exists, the first free path with a number from `number` on after it. */
export function freePath(wanted: string, number: number): string {
  if (!isPresent(wanted)) return wanted;
  const path = `${wanted}.${number}`;
  return isPresent(path) ? freePath(wanted, number + 1) : path;
}

/**
 * Call this after an aborted migration whose source has not proved that it had the VM. Removes what this host has noted
 * since `sinceMs` about replicas on other hosts, because the source may have invented these hosts. A host that is noted
 * here could otherwise adopt the VM (OWNERSHIP.md §15.4).
 */
export async function forgetNotes(
  { replicas }: Pick<Metadata, "replicas">,
  { domain, self, sinceMs }: { domain: string; self: string; sinceMs: number },
): Promise<void> {
  for (const { host, updatedAt } of await replicas.list(domain)) {
    if (host !== self && updatedAt >= sinceMs) await replicas.remove(domain, host, { sync: true });
  }
}

/**
 * After an aborted migration: deletes the new files, and goes back to using the kept copies. Returns the time at which
 * the copies were set aside; undefined if the migration kept no copy. May be repeated after an interruption.
 */
export async function restoreKept(
  { metadata, domains }: WithGate & { metadata: Pick<Metadata, "vbds" | "journal"> },
  { domain, migration }: { domain: string; migration: string },
): Promise<number | undefined> {
  const beside = (await metadata.vbds.list(domain)).filter(
    ({ kept }) => kept?.at(-1)?.migration === migration,
  );
  for (const { name, path, kept = [] } of beside) {
    const { before, path: former } = kept.at(-1)!;
    const rest = kept.slice(0, -1);
    await domains.vbds.gate.remove({ domain, name, path });
    if (before === undefined) await metadata.vbds.remove(domain, name, { sync: true });
    else {
      const record = { domain, name, path: former, ...before, ...(rest.length > 0 && { kept: rest }) };
      await metadata.journal.commit({ vbds: [record] });
    }
  }
  return beside[0]?.kept?.at(-1)?.keptAt;
}
