/** Records of the copies of VMs' disks on all hosts, this one included. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";
import { ReplicaRecord } from "./records.ts";

export class ReplicaRepository extends Repository<ReplicaRecord> {
  constructor(store: KeyValueStore) {
    super(store, "replica", ReplicaRecord);
  }

  async put(record: ReplicaRecord, durability: Durability): Promise<void> {
    await this.store.write([this.putOperation(record)], durability);
  }

  /** Returns the write operation for `record`, for use in a batch. */
  putOperation(record: ReplicaRecord) {
    return this.records.put([record.domain, record.host], record);
  }

  async get(domain: string, host: string): Promise<ReplicaRecord | undefined> {
    return this.records.get(domain, host);
  }

  /** Returns the records of one VM, or of all. */
  async list(domain?: string): Promise<ReplicaRecord[]> {
    return domain === undefined ? this.records.listAll() : this.records.list(domain);
  }

  async remove(domain: string, host: string, durability: Durability): Promise<void> {
    await this.store.write([this.records.remove(domain, host)], durability);
  }
}
