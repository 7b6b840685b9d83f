/**
 * Flushes the copies to disk while blocks arrive. So only few blocks must be sent again if this host loses power in
 * post-copy.
 */

/**
 * Flush after this many arrived bytes: after a power loss, at most as many must be sent again. More frequent flushes
 * would slow the copying.
 */
const EVERY_BYTES = 64 << 20;
/**
 * The same limit while memory is being sent: the guest may be frozen at any time, and then waits for what is left to
 * flush.
 */
const LAST_EVERY_BYTES = 4 << 20;

export type FlushBehindDeps = { flush(): Promise<void>; failed(error: unknown): void };

export class FlushBehind {
  readonly #deps: FlushBehindDeps;
  #arrivedBytes = 0;
  #flushing: Promise<void> | undefined;

  constructor(deps: FlushBehindDeps) {
    this.#deps = deps;
  }

  /** Resolves when the current flush has ended, whether it failed or not. */
  get underWay(): Promise<void> {
    return this.#flushing ?? Promise.resolve();
  }

  arrived(bytes: number, { isLast }: { isLast: boolean }): void {
    this.#arrivedBytes += bytes;
    const everyBytes = isLast ? LAST_EVERY_BYTES : EVERY_BYTES;
    if (this.#flushing !== undefined || this.#arrivedBytes < everyBytes) return;
    this.#arrivedBytes = 0;
    this.#flushing = this.#deps
      .flush()
      // Report the error now: after a failed flush the disk may report success for the next one, and the source would
      // believe it.
      .catch((error: unknown) => this.#deps.failed(error))
      .finally(() => {
        this.#flushing = undefined;
      });
  }
}
