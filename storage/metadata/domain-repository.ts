/** Records of the VMs that live on this host, lived here, or are about to. */
import { NOBODY } from "../../protocol/recovery.ts";
import type { Durability, KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { keyOf, prefixOf } from "./keyspaces.ts";
import { MetadataError } from "./metadata-errors.ts";
import { Repository } from "./record-space.ts";
import { DomainRecord } from "./records.ts";

export class DomainRepository extends Repository<DomainRecord> {
  /**
   * An index for `find`: for each VM id, the names that its record may have. A name is added before its record is
   * written, so the index may have extra names, but lacks none. Kept in memory only: earlier versions of Sojourn would
   * not update a stored index.
   */
  readonly #names = new Map<string, Set<string>>();
  /** True once all stored records were added to `#names`. That happens at the first search by name. */
  #isIndexComplete = false;
  /** Counts the calls of `#index`, so that `remove` notices if a name was added while it was writing. */
  #indexed = 0;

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
    this.#index(record);
    return [operation];
  }

  #index({ id, name }: DomainRecord): void {
    this.#indexed += 1;
    this.#names.set(id, (this.#names.get(id) ?? new Set<string>()).add(name));
  }

  /** Reads the records that have or had `query` as their name, or whose id begins with it. */
  async #candidates(query: string): Promise<DomainRecord[]> {
    if (!this.#isIndexComplete) {
      for (const record of await this.list()) this.#index(record);
      this.#isIndexComplete = true;
    }
    const ids: string[] = [];
    for (const [id, names] of this.#names) if (names.has(query) || id.startsWith(query)) ids.push(id);
    const records = await Promise.all(ids.sort().map((id) => this.get(id)));
    return records.filter((record) => record !== undefined);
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
    const domains = await this.#candidates(query);
    const named = domains.filter((domain) => domain.name === query);
    const living = named.filter((domain) => domain.state !== "gone");
    const byName = living.length > 0 ? living : named;
    const matches = byName.length > 0 ? byName : domains.filter((domain) => domain.id.startsWith(query));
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
      const indexed = this.#indexed;
      await this.store.write([this.records.remove(id), ...rest], durability);
      // Keep the names if the index changed during the write: a commit prepared meanwhile may store the VM again.
      if (this.#indexed === indexed) this.#names.delete(id);
    });
  }
}
