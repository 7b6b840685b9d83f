/**
 * A lock with one holder at a time; the others wait in order. It keeps memory copies apart: two at once take twice as
 * long, their guests write twice as much meanwhile, and both are frozen at the same time.
 */
export class MemoryLock<Holder extends object> {
  #holder: Holder | undefined;
  #waiting: { holder: Holder; go(): void }[] = [];

  /**
   * Resolves when `holder` gets the lock, or when `leave` has removed it from the queue. So the caller must check
   * afterwards whether it still needs the lock.
   */
  take(holder: Holder): Promise<void> {
    this.#holder ??= holder;
    if (this.#holder === holder) return Promise.resolve();
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#waiting.push({ holder, go: resolve });
    return promise;
  }

  /** Releases the lock, or leaves the queue. Idempotent. */
  leave(holder: Holder): void {
    const [gone, others] = [true, false].map((isGone) =>
      this.#waiting.filter((waiting) => (waiting.holder === holder) === isGone),
    );
    this.#waiting = others!;
    for (const { go } of gone!) go();
    if (this.#holder !== holder) return;
    const next = this.#waiting.shift();
    this.#holder = next?.holder;
    next?.go();
  }
}
