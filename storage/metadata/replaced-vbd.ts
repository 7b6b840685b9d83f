/** Notices that another program has replaced the contents of a closed disk. */

import { stat } from "node:fs/promises";
import { type FileIdentity, fingerprint } from "../files/file-identity.ts";
import type { VbdRecord } from "./records.ts";

/** Whether the disk's contents changed since it was closed. A larger size does not count: operators enlarge disks. */
export async function isReplaced({ path, identity }: VbdRecord): Promise<boolean> {
  // Without a stored fingerprint there is nothing to compare. The disks of running and of crashed VMs have none.
  if (identity === undefined) return false;
  const before = identity as unknown as FileIdentity;
  const info = await stat(path, { bigint: true });
  // Fast path: a file with the same modification time is unchanged, so no block has to be read.
  if (info.isFile() && String(info.mtimeNs) === before.mtimeNs) return false;
  const { seed, sizeBytes, spotHashes } = before;
  const now = await fingerprint(path, { seed, sizeBytes });
  return spotHashes.some((hash, index) => hash !== now.spotHashes[index]);
}
