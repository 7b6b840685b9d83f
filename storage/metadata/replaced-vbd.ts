/** Notices that another program has replaced the contents of a closed disk. */

import { stat } from "node:fs/promises";
import { type FileIdentity, fingerprint } from "../files/file-identity.ts";
import type { VbdRecord } from "./records.ts";

/** Archives and some file systems round a file's times by up to this much. */
const ROUNDING_NS = 2_000_000_000n;

/**
 * Whether the disk has become older since it was closed, or its sampled blocks have changed. A larger size does not
 * count: operators enlarge disks.
 */
export async function isReplaced({ path, identity }: VbdRecord): Promise<boolean> {
  // Without a stored fingerprint there is nothing to compare. The disks of running and of crashed VMs have none.
  if (identity === undefined) return false;
  const before = identity as unknown as FileIdentity;
  const info = await stat(path, { bigint: true });
  // Fast path: a file with the same modification time is unchanged, so no block has to be read.
  if (info.isFile() && String(info.mtimeNs) === before.mtimeNs) return false;
  // An older file is a restored copy. It may differ in so few blocks that the samples miss them.
  if (info.isFile() && info.mtimeNs < BigInt(before.mtimeNs ?? 0) - ROUNDING_NS) return true;
  const { seed, sizeBytes, spotHashes } = before;
  const now = await fingerprint(path, { seed, sizeBytes });
  return spotHashes.some((hash, index) => hash !== now.spotHashes[index]);
}
