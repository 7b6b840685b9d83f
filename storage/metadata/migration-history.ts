/** The history of finished migrations, to show to users. Keeps the newest ones of each VM. */
import type { Durability, KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { prefixOf } from "./keyspaces.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";
import { HistoryRecord } from "./records.ts";

/** At most this many records are kept per VM. This is about a year of migrations, and takes some 100 KiB. */
export const HISTORY_PER_DOMAIN_MAX = 256;

export class HistoryRepository {
  readonly #store: KeyValueStore;
  readonly #records: RecordSpace<HistoryRecord>;

  constructor(store: KeyValueStore) {
    this.#store = store;
    this.#records = new RecordSpace(store, "history", HistoryRecord);
  }

  /** Adds the record of a finished migration. Drops the oldest if the VM has more than HISTORY_PER_DOMAIN_MAX. */
  async add(record: HistoryRecord, durability: Durability): Promise<void> {
    await this.#store.exclusive(async () => this.#store.write(await this.addOperations(record), durability));
  }

  /**
   * Returns the writes of `add` as operations, so that the caller can write them in one batch with other records.
   * Call this within `exclusive`.
   */
  async addOperations(record: HistoryRecord): Promise<WriteOperation[]> {
    const prefix = prefixOf("history", record.domain);
    const keys = await this.#store.keys({ prefix });
    const sequence = Number(keys.at(-1)?.slice(prefix.length) ?? 0) + 1;
    const surplus = keys.slice(0, Math.max(0, keys.length + 1 - HISTORY_PER_DOMAIN_MAX));
    return [
      this.#records.put([record.domain, sequence], record),
      ...surplus.map((key): WriteOperation => ({ type: "del", key })),
    ];
  }

  /** Returns the finished migrations of a VM, or those of all VMs, one VM after the other; newest first. */
  async list(domain?: string): Promise<HistoryRecord[]> {
    return (await (domain === undefined ? this.#records.list() : this.#records.list(domain))).reverse();
  }

  async invalid(): Promise<InvalidRecord[]> {
    return this.#records.invalid();
  }
}
