/**
 * Stores the signed ownership history of each VM: one signed certificate for each time that the VM went to another
 * host, oldest first. `protocol/custody.ts` defines the certificates.
 */
import { CERTIFICATES_MAX } from "../../protocol/custody.ts";
import type { Durability, KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { keyOf, prefixOf } from "./keyspaces.ts";
import { Repository } from "./record-space.ts";
import { CustodyRecord } from "./records.ts";

export class CustodyRepository extends Repository<CustodyRecord> {
  constructor(store: KeyValueStore) {
    super(store, "custody", CustodyRecord);
  }

  /**
   * Stores certificates, each of which proves one handover of a VM. Each replaces an older certificate for the same
   * generation (the VM's time on one host). If a VM has more than CERTIFICATES_MAX, the oldest are dropped.
   */
  async put(records: readonly CustodyRecord[], durability: Durability): Promise<void> {
    await this.store.exclusive(async () => this.store.write(await this.putOperations(records), durability));
  }

  /** Returns the write operations for `records`, for use in a batch. Call this within `exclusive`. */
  async putOperations(records: readonly CustodyRecord[]): Promise<WriteOperation[]> {
    const operations: WriteOperation[] = [];
    const keys = new Map<string, Set<string>>();
    for (const record of records) {
      const { domain, generation } = record.certificate;
      operations.push(this.records.put([domain, generation], record));
      const known =
        keys.get(domain) ?? new Set(await this.store.keys({ prefix: prefixOf("custody", domain) }));
      keys.set(domain, known.add(keyOf("custody", domain, generation)));
    }
    for (const known of keys.values()) {
      const surplus = [...known].sort().slice(0, Math.max(0, known.size - CERTIFICATES_MAX));
      operations.push(...surplus.map((key): WriteOperation => ({ type: "del", key })));
    }
    return operations;
  }

  async get(domain: string, generation: number): Promise<CustodyRecord | undefined> {
    return this.records.get(domain, generation);
  }

  /** Returns when each of these generations has ended; undefined if no readable certificate says so. */
  async endTimes(stays: readonly { domain: string; generation: number }[]): Promise<(number | undefined)[]> {
    const keys = stays.map(({ domain, generation }) => keyOf("custody", domain, generation + 1));
    return (await this.store.getMany(keys)).map((value, index) => {
      try {
        return value && this.records.decode(keys[index]!, value).certificate.timeMs;
      } catch {
        // A damaged certificate must not hide the VM from lists.
        return undefined;
      }
    });
  }

  /**
   * Returns the ownership history of a VM: the certificates of its handovers, the oldest first. Without a VM, returns
   * all chains, one after the other.
   */
  async list(domain?: string): Promise<CustodyRecord[]> {
    return domain === undefined ? this.records.list() : this.records.list(domain);
  }
}
