/** Tells the caches of a store which keys they have to read again. */

type Follower = { readonly prefix: string; readonly written: Set<string> };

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

  /**
   * Returns a function that lists the keys with this prefix that may have changed since its last call. A write in
   * progress may take effect at any moment, so its keys are listed each time.
   */
  follow(prefix: string): () => string[] {
    const written = new Set<string>();
    this.#followers.push({ prefix, written });
    return () => {
      const open = [...this.#open].flat().filter((key) => key.startsWith(prefix));
      const keys = new Set([...written, ...open]);
      written.clear();
      return [...keys];
    };
  }
}
