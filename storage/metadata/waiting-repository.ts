/**
 * Migrations away from this host that wait for their turn. They are stored, so they survive a restart of the daemon.
 */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";
import { WaitingRecord } from "./records.ts";

export class WaitingRepository extends Repository<WaitingRecord> {
  constructor(store: KeyValueStore) {
    super(store, "waiting", WaitingRecord);
  }

  async put(record: WaitingRecord, durability: Durability): Promise<void> {
    await this.store.write([this.records.put([record.domain], record)], durability);
  }

  /** Returns the waiting migrations, in the order in which they will start. */
  async list(): Promise<WaitingRecord[]> {
    return (await this.records.list()).sort((one, other) => one.order - other.order);
  }

  async remove(domain: string, durability: Durability): Promise<void> {
    await this.store.write([this.records.remove(domain)], durability);
  }
}
