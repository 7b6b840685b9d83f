/** A keyspace with one record for each VM. Its records are written by commits of the journal. */
import type { WriteOperation } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";

export class PerDomainRepository<T extends { domain: string }> extends Repository<T> {
  putOperation(record: T): WriteOperation {
    return this.records.put([record.domain], record);
  }

  async get(domain: string): Promise<T | undefined> {
    return this.records.get(domain);
  }

  async list(): Promise<T[]> {
    return this.records.listAll();
  }
}
