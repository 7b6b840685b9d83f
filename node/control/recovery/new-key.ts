/**
 * Handles a data folder whose host has got a new key since the folder's last use: the host was revoked and joined
 * again, or its key file was moved away. The folder's VMs belong to the old key, and other hosts may have adopted them
 * since.
 */

import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { Log } from "../../system/log.ts";
import { disown } from "./repair.ts";

/** The data folder's database. It remembers which host used it last. */
type Folder = Metadata & { usedBy(): Promise<string | undefined>; useBy(host: string): Promise<void> };

const REASON = "this host has a new key";

/**
 * Marks the VMs of the old key as owned by no host, and their files here as replicas. Does nothing if the key is the
 * same. Call it when a daemon starts, before any VM runs.
 */
export async function takeOverFolder(metadata: Folder, self: string, log: Log): Promise<void> {
  const before = await metadata.usedBy();
  if (before === self) return;
  if (before !== undefined) {
    const owned: string[] = [];
    for (const record of await metadata.domains.list()) {
      const { id, name, owner } = record;
      const replica = await metadata.replicas.get(id, before);
      if (replica !== undefined) {
        await metadata.replicas.put({ ...replica, host: self }, { sync: true });
        await metadata.replicas.remove(id, before, { sync: true });
      }
      if (owner === before) {
        await disown(metadata, record, { host: self, reason: REASON });
        owned.push(name);
      }
      await metadata.placements.remove(id, { host: before, sync: true });
    }
    log.warn(
      "this host has a new key, so it no longer owns its VMs; `sojourn recover VM` says how to run each",
      { before, domains: owned },
    );
  }
  // Note the new host last: if this function is interrupted, the next start does everything again.
  await metadata.useBy(self);
}
