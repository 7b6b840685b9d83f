/** Reads the presence logs of an arriving VM whose disks are not open. */

import type { DomainDescription, MigrationId } from "../../../../protocol/messages.ts";
import { blockCountOf, type Generation } from "../../../../protocol/units.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { PresenceLog } from "../../../../storage/logs/presence-log.ts";
import type { HostPaths } from "../../../config/host-paths.ts";

type Incoming = { migration: MigrationId; generation: Generation; domain: DomainDescription };

/** Returns the sum over the VM's disks. Changes no log. Throws if one cannot be read. */
export async function peekPresence(
  { migration, generation, domain }: Incoming,
  { paths, bootId }: { paths: HostPaths; bootId: string },
): Promise<{ missingBlocks: number; hasFlushFailed: boolean }> {
  const sum = { missingBlocks: 0, hasFlushFailed: false };
  const identity = { generation: generation + 1, migration, bootId };
  for (const { name, sizeBytes } of domain.vbds) {
    const file = FdByteFile.open(paths.presenceLog(domain.id, name));
    try {
      const log = PresenceLog.peek(file, { ...identity, blockCount: blockCountOf(sizeBytes) });
      sum.missingBlocks += log.missingBlocks;
      sum.hasFlushFailed ||= log.hasFlushFailed;
    } finally {
      await file.close();
    }
  }
  return sum;
}
