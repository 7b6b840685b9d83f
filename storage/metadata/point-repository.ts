/** Stores the state of each replica on this host that gets recovery points of a running VM. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { PerDomainRepository } from "./per-domain-repository.ts";
import { PointRecord } from "./records.ts";
import type { ReplicaRepository } from "./replica-repository.ts";

/** Has no `put`, because a record must be written in one batch with the replica's ReplicaRecord. */
export class PointRepository extends PerDomainRepository<PointRecord> {
  constructor(store: KeyValueStore) {
    super(store, "point", PointRecord);
  }

  async remove(domain: string, durability: Durability): Promise<void> {
    await this.store.write([this.records.remove(domain)], durability);
  }
}

/**
 * Returns the PointRecord of this host's replica of the VM. Undefined if there is none, or if it is outdated because
 * something other than a recovery point, such as a migration, has written to the replica since. `self` is this host's
 * id.
 */
export async function presentPoint(
  { points, replicas }: { points: Pick<PointRepository, "get">; replicas: Pick<ReplicaRepository, "get"> },
  { domain, self }: { domain: string; self: string },
): Promise<PointRecord | undefined> {
  const record = await points.get(domain);
  if (record === undefined) return undefined;
  const label = await replicas.get(domain, self);
  // Compare the states too: if the clock was set back, a later change of the copy may have got the same timestamp.
  const isReceiving = label?.state === "receiving";
  const isOurs = label?.updatedAt === record.labelledAt && isReceiving === (record.arriving !== undefined);
  return isOurs ? record : undefined;
}
