/**
 * Slows a migrating VM's writes if it writes faster than the blocks can be sent (PROTOCOL.md §9.3). The VM keeps a
 * share of its earlier write rate, over all its disks together.
 *
 * Only the acknowledgement is delayed: the write itself is done and recorded at once. So no write is lost with this
 * process, and stopping the VM's writes does not take longer.
 */

import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import type { Clock } from "../../system/clock.ts";

/** A VM may exceed its rate for this long, because writes come in bursts. */
const BURST_MS = 100;

export class WriteThrottle {
  readonly #clock: Clock;
  #countedBytes = 0;
  #countingSinceMs: number;
  /** The VM's write rate before it was slowed. */
  #bytesPerMs = 0;
  #limit: { bytesPerMs: number; owedUntilMs: number } | undefined;
  readonly #waiting = new Map<NodeJS.Timeout, () => void>();

  constructor(clock: Clock) {
    this.#clock = clock;
    this.#countingSinceMs = clock.nowMs();
  }

  /** The VM's limit in bytes per second; undefined while its writes are not slowed. */
  get bytesPerSecond(): number | undefined {
    return this.#limit === undefined ? undefined : this.#limit.bytesPerMs * 1000;
  }

  /** Starts to measure the VM's full write rate, from which `limitTo` calculates the limit. */
  startMeasuring(): void {
    this.#countedBytes = 0;
    this.#countingSinceMs = this.#clock.nowMs();
  }

  /** Limits the VM to `share` (above 0, at most 1) of the write rate that it had before the first limit. */
  limitTo(share: number): void {
    const nowMs = this.#clock.nowMs();
    if (this.#limit === undefined) {
      this.#bytesPerMs = this.#countedBytes / Math.max(1, nowMs - this.#countingSinceMs);
    }
    // The VM has written nothing, so there is no rate from which to calculate a limit.
    if (this.#bytesPerMs === 0) return;
    this.#limit = { owedUntilMs: nowMs, ...this.#limit, bytesPerMs: share * this.#bytesPerMs };
  }

  /** Ends the limit and acknowledges all waiting writes. */
  lift(): void {
    this.#limit = undefined;
    for (const [timer, resolve] of this.#waiting) {
      clearTimeout(timer);
      resolve();
    }
    this.#waiting.clear();
  }

  /**
   * Counts a write of `bytes`. The write may be acknowledged when the returned promise resolves; at once if the
   * result is undefined.
   */
  written(bytes: number): Promise<void> | undefined {
    this.#countedBytes += bytes;
    const limit = this.#limit;
    if (limit === undefined) return undefined;
    const nowMs = this.#clock.nowMs();
    // A write has to wait only for the bytes of the writes before it. Its own bytes delay the next write.
    const paidAtMs = Math.max(limit.owedUntilMs, nowMs - BURST_MS);
    limit.owedUntilMs = paidAtMs + bytes / limit.bytesPerMs;
    const waitMs = paidAtMs - nowMs;
    if (waitMs <= 0) return undefined;
    return new Promise((resolve) => {
      const timer = setTimeout(() => {
        this.#waiting.delete(timer);
        resolve();
      }, waitMs);
      this.#waiting.set(timer, resolve);
    });
  }
}

export class ThrottledStore implements BlockStore {
  readonly #store: BlockStore;
  readonly #throttle: WriteThrottle;
  readonly #flush: () => Completion;

  /**
   * `flush` is called instead of `store.flush` when the VM flushes its disk, if there is a cheaper way than to flush
   * the whole store.
   */
  constructor(store: BlockStore, throttle: WriteThrottle, flush = () => store.flush()) {
    this.#flush = flush;
    this.#store = store;
    this.#throttle = throttle;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  read(offset: number, target: Uint8Array): Completion {
    return this.#store.read(offset, target);
  }

  write(offset: number, data: Uint8Array): Completion {
    return this.#answered(this.#store.write(offset, data), data.length);
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    return this.#answered(this.#store.writeZeroes(offset, length, options), length);
  }

  trim(offset: number, length: number): Completion {
    return this.#answered(this.#store.trim(offset, length), length);
  }

  flush(): Completion {
    return this.#flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  close(): Promise<void> {
    this.#throttle.lift();
    return this.#store.close();
  }

  #answered(landed: Completion, bytes: number): Completion {
    const wait = this.#throttle.written(bytes);
    if (wait === undefined) return landed;
    return Promise.all([landed, wait]).then(() => undefined);
  }
}
