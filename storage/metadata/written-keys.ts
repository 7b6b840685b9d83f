/** Tells the caches of a store which keys they have to read again. */

type Follower = { readonly prefix: string; readonly written: Set<string> };

/** The keys that may have changed. A write in progress may take effect at any moment, so its keys always count. */
export type StaleKeys = {
  has(key: string): boolean;
  /** Returns the keys, and forgets those whose writes have ended. */
  take(): string[];
};

export class WrittenKeys {
  readonly #followers: Follower[] = [];
  /** The keys of each write in progress. */
  readonly #open = new Set<readonly string[]>();

  /** Call this before a write. Call the returned function when the write has ended, also if it has failed. */
  begin(operations: readonly { readonly key: string }[]): () => void {
    const keys = operations.map(({ key }) => key);
    this.#open.add(keys);
    return () => {
      this.#open.delete(keys);
      for (const { prefix, written } of this.#followers)
        for (const key of keys) if (key.startsWith(prefix)) written.add(key);
    };
  }

  /** Collects the written keys with this prefix from now on. */
  follow(prefix: string): StaleKeys {
    const written = new Set<string>();
    this.#followers.push({ prefix, written });
    const open = (): string[] => [...this.#open].flat().filter((key) => key.startsWith(prefix));
    return {
      has: (key) => written.has(key) || open().includes(key),
      take: () => {
        const keys = new Set([...written, ...open()]);
        written.clear();
        return [...keys];
      },
    };
  }
}
