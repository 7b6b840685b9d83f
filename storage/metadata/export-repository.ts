/**
 * Lists the VMs that this host, or another of their owners, has exported to a file. No host learns who imports the file,
 * so any member may have a copy, and may adopt the VM (OWNERSHIP.md §15.7).
 */
import { z } from "zod";
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";

export const ExportRecord = z.strictObject({
  domain: z.string().min(1).max(256),
  generation: z.int().min(1),
  /** The number of the recovery point that this host exported last in this generation; 1 for another host's export. */
  number: z.int().min(1),
});
export type ExportRecord = z.infer<typeof ExportRecord>;

export class ExportRepository extends Repository<ExportRecord> {
  constructor(store: KeyValueStore) {
    super(store, "exported", ExportRecord);
  }

  async put(record: ExportRecord, durability: Durability): Promise<void> {
    await this.store.write([this.records.put([record.domain, record.generation], record)], durability);
  }

  /** Returns the records of one VM, or of all. */
  async list(domain?: string): Promise<ExportRecord[]> {
    return domain === undefined ? this.records.listAll() : this.records.list(domain);
  }
}
