/** Lists which hosts get points of this host's running domains, and how often. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";
import { ProtectionRecord } from "./records.ts";

export interface Protections {
  put(record: ProtectionRecord, durability: Durability): Promise<void>;
  /** Returns the records of one domain, or of all. */
  list(domain?: string): Promise<ProtectionRecord[]>;
}

export class ProtectionRepository implements Protections {
  readonly #store: KeyValueStore;
  readonly #records: RecordSpace<ProtectionRecord>;

  constructor(store: KeyValueStore) {
    this.#store = store;
    this.#records = new RecordSpace(store, "protection", ProtectionRecord);
  }

  async put(record: ProtectionRecord, durability: Durability): Promise<void> {
    await this.#store.write([this.#records.put([record.domain, record.host], record)], durability);
  }

  async list(domain?: string): Promise<ProtectionRecord[]> {
    return domain === undefined ? this.#records.listAll() : this.#records.list(domain);
  }

  async invalid(): Promise<InvalidRecord[]> {
    return this.#records.invalid();
  }
}
