/** A host's metadata in memory, for tests and the simulation. Passes the same tests as the metadata in LevelDB. */

import type {
  Durability,
  KeyValueStore,
  Scan,
  StoredEntry,
  WriteOperation,
} from "../../../storage/metadata/key-value-store.ts";
import { StoredMetadata } from "../../../storage/metadata/metadata.ts";
import { MetadataError } from "../../../storage/metadata/metadata-errors.ts";
import { WrittenKeys } from "../../../storage/metadata/written-keys.ts";
import { SerialQueue } from "../../../storage/queues.ts";

type Contents = ReadonlyMap<string, Uint8Array>;

/**
 * Keeps keys and values in memory. A value survives a simulated crash only if it was synced, or written before
 * another value that was.
 */
export class MemoryStore implements KeyValueStore {
  #entries: Map<string, Uint8Array>;
  #durable: Contents;
  #closed = false;
  writes = 0;
  readonly written = new WrittenKeys();
  readonly #queue = new SerialQueue();

  constructor(contents: Contents = new Map()) {
    this.#entries = new Map(contents);
    this.#durable = contents;
  }

  /** Returns what a disk would still have if the host lost power now. */
  durable(): Contents {
    return this.#durable;
  }

  async get(key: string): Promise<Uint8Array | undefined> {
    this.#refuseClosed();
    return this.#entries.get(key)?.slice();
  }

  async getMany(keys: readonly string[]): Promise<(Uint8Array | undefined)[]> {
    this.#refuseClosed();
    return keys.map((key) => this.#entries.get(key)?.slice());
  }

  async entries(scan: Scan): Promise<StoredEntry[]> {
    return (await this.keys(scan)).map((key) => ({ key, value: this.#entries.get(key)!.slice() }));
  }

  async keys({ prefix, limit, reverse }: Scan): Promise<string[]> {
    this.#refuseClosed();
    const keys = [...this.#entries.keys()].filter((key) => key.startsWith(prefix)).sort();
    return (reverse === true ? keys.reverse() : keys).slice(0, limit);
  }

  async write(operations: readonly WriteOperation[], durability: Durability): Promise<void> {
    this.#refuseClosed();
    this.writes += 1;
    const ended = this.written.begin(operations);
    for (const operation of operations) {
      if (operation.type === "put") this.#entries.set(operation.key, operation.value.slice());
      else this.#entries.delete(operation.key);
    }
    ended();
    if (durability.sync) this.#durable = new Map(this.#entries);
  }

  exclusive<T>(work: () => Promise<T>): Promise<T> {
    return this.#queue.run(work);
  }

  async close(): Promise<void> {
    await this.#queue.idle();
    // Closing in an orderly way writes everything to disk, as LevelDB does.
    if (!this.#closed) this.#durable = this.#entries;
    this.#closed = true;
    this.writes += 1;
  }

  #refuseClosed(): void {
    if (this.#closed) throw new MetadataError({ code: "METADATA_CLOSED" });
  }
}

export class MemoryMetadata extends StoredMetadata {
  readonly #store: MemoryStore;

  constructor(store: MemoryStore = new MemoryStore()) {
    super(store);
    this.#store = store;
  }

  /** Returns the metadata that this host would have after a crash now, without unsynced values. */
  afterCrash(): MemoryMetadata {
    return new MemoryMetadata(new MemoryStore(this.#store.durable()));
  }
}
