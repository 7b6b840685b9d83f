/**
 * Ordered keys and values with atomic batches: all that the repositories need from a database. `level-store.ts`
 * implements this with LevelDB; tests have an implementation in memory, so that they use the same repositories.
 */

import type { WrittenKeys } from "./written-keys.ts";

/** `sync`: the write must be on disk when it completes. There is no default, so every caller decides. */
export type Durability = { readonly sync: boolean };

export type WriteOperation =
  | { readonly type: "put"; readonly key: string; readonly value: Uint8Array }
  | { readonly type: "del"; readonly key: string };

export type StoredEntry = { readonly key: string; readonly value: Uint8Array };

export type Scan = {
  /** Only keys that begin with this; "" for all. */
  readonly prefix: string;
  readonly limit?: number;
  readonly reverse?: boolean;
};

export interface KeyValueStore {
  /** Counts the writes begun so far, and `close`. While this number is unchanged, values read earlier are still current. */
  readonly writes: number;
  readonly written: Pick<WrittenKeys, "follow">;
  get(key: string): Promise<Uint8Array | undefined>;
  getMany(keys: readonly string[]): Promise<(Uint8Array | undefined)[]>;
  entries(scan: Scan): Promise<StoredEntry[]>;
  keys(scan: Scan): Promise<string[]>;
  /**
   * Performs all operations or none, even if the host crashes. With `sync`, these and all writes completed earlier
   * are on disk when this completes.
   */
  write(operations: readonly WriteOperation[], durability: Durability): Promise<void>;
  /**
   * Runs one `work` at a time. Use it to read a value and then write it, so that two callers cannot both decide on
   * the same old value.
   */
  exclusive<T>(work: () => Promise<T>): Promise<T>;
  /** Waits for operations in flight, then closes the store. May be called again. */
  close(): Promise<void>;
}
