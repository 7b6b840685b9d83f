/** Migrations away from this host that failed, to show to users. Keeps the newest ones of each VM. */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";
import { FailureRecord } from "./records.ts";

/** Limit per VM, so that a migration that is retried every minute cannot fill the disk. */
export const FAILURES_PER_DOMAIN_MAX = 32;

export class FailureRepository extends Repository<FailureRecord> {
  constructor(store: KeyValueStore) {
    super(store, "failure", FailureRecord);
  }

  /**
   * Stores why a migration has failed. If the migration has a record already, that one stays, because the first reason
   * is the true one. Drops the oldest record if the VM has more than FAILURES_PER_DOMAIN_MAX.
   */
  async add(record: FailureRecord, durability: Durability): Promise<void> {
    const { domain, migration } = record;
    await this.store.exclusive(async () => {
      const known = await this.list(domain);
      if (known.some((other) => other.migration === migration)) return;
      const surplus = known.slice(FAILURES_PER_DOMAIN_MAX - 1);
      const removals = surplus.map((old) => this.records.remove(domain, old.migration));
      await this.store.write([this.records.put([domain, migration], record), ...removals], durability);
    });
  }

  /** Returns the failed migrations of a VM, or of all, newest first. */
  async list(domain?: string): Promise<FailureRecord[]> {
    const records = domain === undefined ? this.records.list() : this.records.list(domain);
    return (await records).sort((one, other) => other.endedAt - one.endedAt);
  }
}
