/**
 * Keeps all records of one keyspace in memory. After a write it reads only the written records again, so one change
 * costs the same among a hundred records as among ten thousand.
 */

import { Groups } from "../../protocol/groups.ts";
import { SerialQueue } from "../queues.ts";
import type { KeyValueStore } from "./key-value-store.ts";
import type { StaleKeys } from "./written-keys.ts";

/** Returns the value by which a record is found. Each function gets an index, so pass the same one each time. */
export type IndexBy<T> = (record: T) => string;

export class RecordCache<T> {
  readonly #store: KeyValueStore;
  readonly #prefix: string;
  readonly #decode: (key: string, value: Uint8Array) => T;
  readonly #queue = new SerialQueue();
  readonly #records = new Map<string, T>();
  readonly #indexes = new Map<IndexBy<T>, Groups<string>>();
  #stale: StaleKeys | undefined;
  #sortedKeys: string[] | undefined;
  #isLoaded = false;

  constructor(store: KeyValueStore, prefix: string, decode: (key: string, value: Uint8Array) => T) {
    this.#store = store;
    this.#prefix = prefix;
    this.#decode = decode;
  }

  /** Returns all records, in the order of their keys. */
  all(): Promise<T[]> {
    return this.#read(() => {
      this.#sortedKeys ??= [...this.#records.keys()].sort();
      return this.#copies(this.#sortedKeys);
    });
  }

  /** Returns the records for which `by` returns `value`, in the order of their keys. */
  where(by: IndexBy<T>, value: string): Promise<T[]> {
    return this.#read(() => this.#copies([...this.#index(by).of(value)].sort()));
  }

  count(by: IndexBy<T>, value: string): Promise<number> {
    return this.#read(() => this.#index(by).of(value).size);
  }

  /** Whether it is certain, without any reading, that there is no record with this key. */
  lacks(key: string): boolean {
    return this.#isLoaded && !this.#records.has(key) && this.#stale?.has(key) === false;
  }

  #read<Answer>(answer: () => Answer): Promise<Answer> {
    return this.#queue.run(async () => {
      this.#stale ??= this.#store.written.follow(this.#prefix);
      const [keys, wasLoaded] = [this.#stale.take(), this.#isLoaded];
      // If the reading fails, the next call loads all records again.
      if (keys.length > 0) this.#isLoaded = false;
      await (wasLoaded ? this.#renew(keys) : this.#load());
      this.#isLoaded = true;
      return answer();
    });
  }

  async #load(): Promise<void> {
    this.#records.clear();
    this.#indexes.clear();
    this.#sortedKeys = undefined;
    for (const { key, value } of await this.#store.entries({ prefix: this.#prefix })) this.#set(key, value);
  }

  async #renew(keys: readonly string[]): Promise<void> {
    // Ask even for no keys, so that a closed or damaged store throws.
    const values = await this.#store.getMany(keys);
    for (const [index, key] of keys.entries()) this.#set(key, values[index]);
  }

  #set(key: string, value: Uint8Array | undefined): void {
    const before = this.#records.get(key);
    const after = value === undefined ? undefined : this.#decode(key, value);
    if (after === undefined) this.#records.delete(key);
    else this.#records.set(key, after);
    if (before === undefined || after === undefined) this.#sortedKeys = undefined;
    for (const [by, index] of this.#indexes) {
      if (before !== undefined) index.delete(by(before), key);
      if (after !== undefined) index.add(by(after), key);
    }
  }

  #index(by: IndexBy<T>): Groups<string> {
    const known = this.#indexes.get(by);
    if (known !== undefined) return known;
    const index = new Groups<string>();
    for (const [key, record] of this.#records) index.add(by(record), key);
    this.#indexes.set(by, index);
    return index;
  }

  /** Callers get records of their own, whose fields they may replace. */
  #copies(keys: readonly string[]): T[] {
    return keys.map((key) => ({ ...this.#records.get(key)! }));
  }
}
