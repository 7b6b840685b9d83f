/**
 * Migrations away from this host that wait for their turn. They are stored, so they survive a restart of the daemon.
 */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";
import { WaitingRecord } from "./records.ts";

export class WaitingRepository {
  readonly #store: KeyValueStore;
  readonly #records: RecordSpace<WaitingRecord>;

  constructor(store: KeyValueStore) {
    this.#store = store;
    this.#records = new RecordSpace(store, "waiting", WaitingRecord);
  }

  async put(record: WaitingRecord, durability: Durability): Promise<void> {
    await this.#store.write([this.#records.put([record.domain], record)], durability);
  }

  /** Returns the waiting migrations, in the order in which they will start. */
  async list(): Promise<WaitingRecord[]> {
    return (await this.#records.list()).sort((one, other) => one.order - other.order);
  }

  async remove(domain: string, durability: Durability): Promise<void> {
    await this.#store.write([this.#records.remove(domain)], durability);
  }

  async invalid(): Promise<InvalidRecord[]> {
    return this.#records.invalid();
  }
}
