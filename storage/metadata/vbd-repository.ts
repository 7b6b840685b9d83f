/** The local files and devices of virtual disks, and the data to recognise them again. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";
import { VbdRecord } from "./records.ts";

export class VbdRepository extends Repository<VbdRecord> {
  constructor(store: KeyValueStore) {
    super(store, "vbd", VbdRecord);
  }

  async put(record: VbdRecord, durability: Durability): Promise<void> {
    await this.store.write([this.putOperation(record)], durability);
  }

  /** Returns the write operation for `record`, for use in a batch. */
  putOperation(record: VbdRecord) {
    return this.records.put([record.domain, record.name], record);
  }

  async get(domain: string, name: string): Promise<VbdRecord | undefined> {
    return this.records.get(domain, name);
  }

  /**
   * Returns the disks of a VM, or of all VMs if none is given. Ordered by name, not by disk index (that order is in the
   * VM's record).
   */
  async list(domain?: string): Promise<VbdRecord[]> {
    return domain === undefined ? this.records.listAll() : this.records.list(domain);
  }

  async remove(domain: string, name: string, durability: Durability): Promise<void> {
    await this.store.write([this.removeOperation({ domain, name })], durability);
  }

  removeOperation({ domain, name }: Pick<VbdRecord, "domain" | "name">) {
    return this.records.remove(domain, name);
  }
}
