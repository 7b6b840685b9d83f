/** Stores the signed label records of all hosts and VMs of the cluster (`protocol/labels.ts`). */

import { z } from "zod";
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { prefixOf } from "./keyspaces.ts";
import { MetadataError } from "./metadata-errors.ts";
import { Repository } from "./record-space.ts";

/** `subject`: the id of the VM or the host that `host` has signed this record about. */
const StoredLabels = z.strictObject({ subject: z.string(), host: z.string(), signed: z.base64() });
type StoredLabels = z.infer<typeof StoredLabels>;

export class LabelRepository extends Repository<StoredLabels> {
  constructor(store: KeyValueStore) {
    super(store, "labels", StoredLabels);
  }

  async put(records: readonly StoredLabels[], durability: Durability): Promise<void> {
    const operations = records.map((record) => this.records.put([record.subject, record.host], record));
    await this.store.write(operations, durability);
  }

  /** Leaves out damaged records, because the other hosts have them too. */
  async list(): Promise<StoredLabels[]> {
    return (await this.store.entries({ prefix: prefixOf("labels") })).flatMap(({ key, value }) => {
      try {
        return [this.records.decode(key, value)];
      } catch (error) {
        if (error instanceof MetadataError) return [];
        throw error;
      }
    });
  }

  async remove(subject: string, host: string): Promise<void> {
    await this.store.write([this.records.remove(subject, host)], { sync: false });
  }
}
