/** Lists which hosts get recovery points of this host's running VMs, and how often. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";
import { ReplicationRecord } from "./records.ts";

export class ReplicationRepository extends Repository<ReplicationRecord> {
  constructor(store: KeyValueStore) {
    super(store, "protection", ReplicationRecord);
  }

  async put(record: ReplicationRecord, durability: Durability): Promise<void> {
    await this.store.write([this.records.put([record.domain, record.host], record)], durability);
  }

  /** Returns the records of one VM, or of all. */
  async list(domain?: string): Promise<ReplicationRecord[]> {
    return domain === undefined ? this.records.listAll() : this.records.list(domain);
  }
}
