/**
 * Flushes the disks before a freeze. The hypervisor flushes them again when it has frozen the VM, and the guest waits
 * for whatever is left to flush then. An error here is ignored: the flush after the freeze meets it again and reports
 * it.
 */

import { wait } from "../../transfer/stall-watch.ts";

const FLUSH_EVERY_MS = 5;
/**
 * The pause between flushes grows to this fraction of the time since the freeze was requested. On Xen a freeze can take
 * long, because memory is still being copied.
 */
const PART = 1 / 32;

export class FlushAhead {
  readonly #flush: () => Promise<void>;
  #flushing: Promise<void> | undefined;
  #hasFailed = false;

  constructor(flush: () => Promise<void>) {
    this.#flush = flush;
  }

  /** Flushes once, or joins a flush in progress. Called after every pass over the guest's memory. */
  once(): Promise<void> {
    if (this.#hasFailed) return Promise.resolve();
    this.#flushing ??= this.#flush().then(
      () => void (this.#flushing = undefined),
      () => void (this.#hasFailed = true),
    );
    return this.#flushing;
  }

  /** Flushes repeatedly until `frozen` settles or the signal aborts. */
  async until(frozen: Promise<unknown>, signal: AbortSignal): Promise<void> {
    let isOver = false;
    const over = (): void => void (isOver = true);
    frozen.then(over, over);
    const sinceMs = performance.now();
    while (!isOver && !this.#hasFailed && !signal.aborted) {
      await this.once();
      await wait(Math.max(FLUSH_EVERY_MS, (performance.now() - sinceMs) * PART), signal);
    }
  }
}
