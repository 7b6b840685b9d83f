/**
 * The last known place of every VM in the cluster, one record per host that claims it. If two hosts claim a VM, both
 * records are kept. They are information only, and never give the right to run a VM.
 */
import type { Durability, KeyValueStore } from "./key-value-store.ts";
import { Repository } from "./record-space.ts";
import { PlacementRecord } from "./records.ts";

export class PlacementRepository extends Repository<PlacementRecord> {
  constructor(store: KeyValueStore) {
    super(store, "placement", PlacementRecord);
  }

  async put(record: PlacementRecord, durability: Durability): Promise<void> {
    await this.store.write([this.putOperation(record)], durability);
  }

  /** Returns the write operation for `record`, for use in a batch. */
  putOperation(record: PlacementRecord) {
    return this.records.put([record.domain, record.host], record);
  }

  /** Returns the newest record of the VM: the one with the highest generation (the VM's time on one host). */
  async get(domain: string): Promise<PlacementRecord | undefined> {
    const claims = await this.records.list(domain);
    return claims.sort((a, b) => b.generation - a.generation)[0];
  }

  async list(): Promise<PlacementRecord[]> {
    return this.records.list();
  }

  /** Removes `host`'s record of the VM; without `host`, the records of all hosts. */
  async remove(domain: string, { host, sync }: Durability & { host?: string }): Promise<void> {
    const hosts = host === undefined ? (await this.records.list(domain)).map((each) => each.host) : [host];
    await this.store.write(
      hosts.map((each) => this.records.remove(domain, each)),
      { sync },
    );
  }
}
