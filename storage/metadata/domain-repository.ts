/** Records of the VMs that live on this host, lived here, or are about to. */
import { lineageOf } from "../../protocol/lineage.ts";
import { NOBODY } from "../../protocol/recovery.ts";
import type { Durability, KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { keyOf, prefixOf } from "./keyspaces.ts";
import { MetadataError } from "./metadata-errors.ts";
import type { IndexBy } from "./record-cache.ts";
import { Repository } from "./record-space.ts";
import { DomainRecord } from "./records.ts";

const BY_NAME: IndexBy<DomainRecord> = ({ name }) => name;
const BY_OWNER: IndexBy<DomainRecord> = ({ owner }) => owner;
const BY_LINEAGE: IndexBy<DomainRecord> = ({ id }) => lineageOf(id);

export class DomainRepository extends Repository<DomainRecord> {
  constructor(store: KeyValueStore) {
    super(store, "domain", DomainRecord);
  }

  /**
   * Stores a VM's record. A VM's generation (the VM's time on one host) may only rise; otherwise this throws
   * METADATA_GENERATION_LOWERED. Each generation has only one owner; otherwise this throws METADATA_OWNER_CHANGED.
   */
  async put(record: DomainRecord, durability: Durability): Promise<void> {
    await this.store.exclusive(async () => this.store.write(await this.putOperations(record), durability));
  }

  /** Returns the operations of `put`, for use in a batch. Call this within `exclusive`. Throws as `put` does. */
  async putOperations(record: DomainRecord): Promise<WriteOperation[]> {
    const operation = this.records.put([record.id], record);
    const stored = await this.records.get(record.id);
    if (stored !== undefined && record.generation < stored.generation) {
      throw new MetadataError({
        code: "METADATA_GENERATION_LOWERED",
        domain: record.id,
        stored: stored.generation,
        offered: record.generation,
      });
    }
    // After a repair, this host may not know the VM's owner. If another host turns out to be the owner, store that,
    // although the generation stays the same.
    const isOwned = stored !== undefined && stored.owner !== NOBODY;
    if (isOwned && stored.generation === record.generation && stored.owner !== record.owner) {
      throw new MetadataError({
        code: "METADATA_OWNER_CHANGED",
        domain: record.id,
        generation: record.generation,
        stored: stored.owner,
        offered: record.owner,
      });
    }
    return [operation];
  }

  /** Returns the VMs with this name, also removed ones. */
  async named(name: string): Promise<DomainRecord[]> {
    return this.records.cache.where(BY_NAME, name);
  }

  /** Returns the VM with this id, and the VMs that it replaces or that replace it after a restore. */
  async ofLineage(id: string): Promise<DomainRecord[]> {
    return this.records.cache.where(BY_LINEAGE, lineageOf(id));
  }

  async countOwnedBy(host: string): Promise<number> {
    return this.records.cache.count(BY_OWNER, host);
  }

  async #withIdBeginning(beginning: string): Promise<DomainRecord[]> {
    const entries = await this.store.entries({ prefix: keyOf("domain", beginning) });
    return entries.map(({ key, value }) => this.records.decode(key, value));
  }

  async get(id: string): Promise<DomainRecord | undefined> {
    return this.records.get(id);
  }

  /**
   * Finds a VM by id, by name, or by the beginning of an id, in this order. Undefined if none fits; throws
   * METADATA_DOMAIN_AMBIGUOUS if several do. The name of a VM that has gone may be reused.
   */
  async find(query: string): Promise<DomainRecord | undefined> {
    if (query === "") return undefined;
    const exact = await this.get(query);
    if (exact !== undefined) return exact;
    const named = await this.named(query);
    const living = named.filter((domain) => domain.state !== "gone");
    const byName = living.length > 0 ? living : named;
    const matches = byName.length > 0 ? byName : await this.#withIdBeginning(query);
    if (matches.length > 1) {
      throw new MetadataError({
        code: "METADATA_DOMAIN_AMBIGUOUS",
        query,
        matches: matches.map(({ id, name }) => `${id} (${name})`),
      });
    }
    return matches[0];
  }

  async list(): Promise<DomainRecord[]> {
    return this.records.listAll();
  }

  /** Deletes all records of a VM except its placement and history, in one batch. Its disks' files stay. */
  async remove(id: string, durability: Durability): Promise<void> {
    await this.store.exclusive(async () => {
      const prefixes = (
        ["vbd", "generation", "bitmap", "replica", "custody", "failure", "protection", "exported"] as const
      ).map((space) => prefixOf(space, id));
      const keys = await Promise.all(prefixes.map((prefix) => this.store.keys({ prefix })));
      const single = (["point", "keptPoints", "sums", "trial", "terms"] as const).map((space) =>
        keyOf(space, id),
      );
      const rest = [...keys.flat(), ...single].map((key): WriteOperation => ({ type: "del", key }));
      await this.store.write([this.records.remove(id), ...rest], durability);
    });
  }
}
