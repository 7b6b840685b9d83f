/**
 * Notices that another program replaced a domain's disk while the domain was off, as a restored backup does. The domain
 * may start: that is how a disk is restored on purpose. But if an older disk came back by itself, the user has to learn
 * that another host has a newer copy.
 */

import { stat } from "node:fs/promises";
import { type FileIdentity, fingerprint } from "../../../storage/file-identity.ts";
import type { VbdRecord } from "../../../storage/records.ts";
import { hostNameOf } from "../names.ts";
import type { ApiParts } from "../parts.ts";
import { knownCopies } from "./known-copies.ts";

/** Returns a text for the user for each replaced disk. Call it before the domain starts. */
export async function replacedDisks(
  parts: Pick<ApiParts, "self" | "hostName" | "peers" | "metadata">,
  domain: string,
): Promise<string[]> {
  const [newest] = await knownCopies(parts, domain);
  if (newest === undefined) return [];
  const at = new Date(newest.updatedAt).toISOString();
  const notes: string[] = [];
  for (const vbd of await parts.metadata.vbds.list(domain)) {
    if (!(await isReplaced(vbd).catch(() => false))) continue;
    notes.push(
      `another program wrote the disk ${vbd.name} while the domain was off; if an older state came back, ${hostNameOf(parts, newest.host)} has a copy of generation ${newest.generation}, of ${at}`,
    );
  }
  return notes;
}

/** Whether the disk's contents changed since it was closed. A larger size does not count: operators enlarge disks. */
async function isReplaced({ path, identity }: VbdRecord): Promise<boolean> {
  // A running domain's disks have no identity, and neither have those of a crashed one.
  if (identity === undefined) return false;
  const before = identity as unknown as FileIdentity;
  const info = await stat(path, { bigint: true });
  // This is the usual case, and it needs no read.
  if (info.isFile() && String(info.mtimeNs) === before.mtimeNs) return false;
  const { seed, sizeBytes, spotHashes } = before;
  const now = await fingerprint(path, { seed, sizeBytes });
  return spotHashes.some((hash, index) => hash !== now.spotHashes[index]);
}
