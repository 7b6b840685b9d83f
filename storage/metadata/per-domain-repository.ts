/** A keyspace with one record for each VM. Its records are written by commits of the journal. */
import type { z } from "zod";
import type { KeyValueStore, WriteOperation } from "./key-value-store.ts";
import type { Keyspace } from "./keyspaces.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";

export class PerDomainRepository<T extends { domain: string }> {
  readonly #records: RecordSpace<T>;

  constructor(store: KeyValueStore, keyspace: Keyspace, schema: z.ZodType<T>) {
    this.#records = new RecordSpace(store, keyspace, schema);
  }

  putOperation(record: T): WriteOperation {
    return this.#records.put([record.domain], record);
  }

  async get(domain: string): Promise<T | undefined> {
    return this.#records.get(domain);
  }

  async list(): Promise<T[]> {
    return this.#records.listAll();
  }

  async invalid(): Promise<InvalidRecord[]> {
    return this.#records.invalid();
  }
}
