/** Stores the state of each replica on this host that gets recovery points of a running VM. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";
import { PointRecord } from "./records.ts";
import type { ReplicaRepository } from "./replica-repository.ts";

export class PointRepository {
  readonly #store: KeyValueStore;
  readonly #records: RecordSpace<PointRecord>;

  constructor(store: KeyValueStore) {
    this.#store = store;
    this.#records = new RecordSpace(store, "point", PointRecord);
  }

  /**
   * Returns the write of `record` as an operation, because it must be in one batch with the replica's ReplicaRecord.
   */
  putOperation(record: PointRecord) {
    return this.#records.put([record.domain], record);
  }

  async get(domain: string): Promise<PointRecord | undefined> {
    return this.#records.get(domain);
  }

  async list(): Promise<PointRecord[]> {
    return this.#records.listAll();
  }

  async remove(domain: string, durability: Durability): Promise<void> {
    await this.#store.write([this.#records.remove(domain)], durability);
  }

  async invalid(): Promise<InvalidRecord[]> {
    return this.#records.invalid();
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
