/** Notices that another program has replaced the contents of a closed vbd. */

import { stat } from "node:fs/promises";
import { type FileIdentity, fingerprint } from "./file-identity.ts";
import type { VbdRecord } from "./records.ts";

/** Whether the disk's contents changed since it was closed. A larger size does not count: operators enlarge disks. */
export async function isReplaced({ path, identity }: VbdRecord): Promise<boolean> {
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
