/**
 * The operator's bandwidth limit for one migration. It holds for blocks and memory together, may depend on the hour,
 * and may change at any time. Unused bandwidth is saved up for a tenth of a second at most. So the limit also holds
 * over short times.
 */

import type { BandwidthRule } from "../../contract/api.ts";
import type { Clock } from "../../system/clock.ts";

const BURST_MS = 100;
/** Data is not sent in smaller pieces than this: they would consist mostly of headers. */
const PIECE_BYTES_MIN = 4096;
/** A waiting caller checks the limit again after this time, because a new hour may have another limit. */
const POLL_AGAIN_MS = 30_000;

export class RateLimiter {
  readonly #clock: Clock;
  #rules: readonly BandwidthRule[];
  #planned = Number.POSITIVE_INFINITY;
  /**
   * `#takenBytes`: all bytes that callers have asked to send since the start. `#allowedBytes`: how many of them could
   * be sent until `#atMs`.
   */
  #takenBytes = 0;
  #allowedBytes = 0;
  #atMs = Number.NEGATIVE_INFINITY;
  /** The limit that has held since `#atMs`. */
  #lastBytesPerSecond = 1;
  readonly #waiting = new Set<() => void>();

  /**
   * `rules`: the limits, each for certain hours. The first rule that includes the present hour counts. If there is
   * none, nothing is limited.
   */
  constructor(clock: Clock, rules: readonly BandwidthRule[]) {
    this.#clock = clock;
    this.#rules = rules;
  }

  /** The present limit; infinite without one. */
  get bytesPerSecond(): number {
    return Math.min(this.ruledBytesPerSecond, this.#planned);
  }

  /** The limit that the rules set for this hour, ignoring `plan`; infinite if no rule applies. */
  get ruledBytesPerSecond(): number {
    const hour = new Date(this.#clock.wallMs()).getHours();
    const rule = this.#rules.find(({ hours }) => hours === undefined || includes(hours, hour));
    return rule?.bytesPerSecond ?? Number.POSITIVE_INFINITY;
  }

  /**
   * Data should be sent in pieces of at most this size. A larger piece would be held back here for longer, and the
   * receiver would get nothing meanwhile.
   */
  get pieceBytesMax(): number {
    return Math.max(PIECE_BYTES_MIN, Math.floor((this.bytesPerSecond * BURST_MS) / 1000));
  }

  /** Whether a caller of `take` waits now. */
  get isHolding(): boolean {
    return this.#waiting.size > 0;
  }

  /** Replaces the rules, also for callers that are already waiting. */
  change(rules: readonly BandwidthRule[]): void {
    this.#settle();
    this.#rules = rules;
    for (const look of [...this.#waiting]) look();
  }

  /**
   * Sets the rate that suffices for the deadline (infinite without one). The lower of this and the rules' limit
   * applies.
   */
  plan(bytesPerSecond: number): void {
    if (bytesPerSecond === this.#planned) return;
    this.#settle();
    this.#planned = bytesPerSecond;
    for (const look of [...this.#waiting]) look();
  }

  /** Resolves when `bytes` more may be sent. Returns undefined if they may be sent at once. */
  take(bytes: number): Promise<void> | undefined {
    const isLimited = this.#settle() !== Number.POSITIVE_INFINITY;
    this.#takenBytes += bytes;
    if (!isLimited || this.#allowedBytes >= this.#takenBytes) return undefined;
    return this.#until(this.#takenBytes);
  }

  async #until(allowedBytes: number): Promise<void> {
    for (;;) {
      const bytesPerSecond = this.#settle();
      const leftBytes = allowedBytes - this.#allowedBytes;
      if (leftBytes <= 0) return;
      await this.#wait(Math.min(POLL_AGAIN_MS, (leftBytes * 1000) / bytesPerSecond));
    }
  }

  #wait(ms: number): Promise<void> {
    return new Promise((resolve) => {
      const done = (): void => {
        clearTimeout(timer);
        this.#waiting.delete(done);
        resolve();
      };
      const timer = setTimeout(done, ms);
      this.#waiting.add(done);
    });
  }

  /** Adds to `#allowedBytes` what could be sent since the last call. Returns the present limit. */
  #settle(): number {
    const { bytesPerSecond } = this;
    const now = this.#clock.nowMs();
    // If no time has passed, do not multiply: without a limit, infinity times zero would give NaN.
    const given = now === this.#atMs ? 0 : (this.#lastBytesPerSecond * (now - this.#atMs)) / 1000;
    this.#atMs = now;
    this.#lastBytesPerSecond = bytesPerSecond;
    this.#allowedBytes =
      bytesPerSecond === Number.POSITIVE_INFINITY
        ? this.#takenBytes
        : Math.min(this.#allowedBytes + given, this.#takenBytes + (bytesPerSecond * BURST_MS) / 1000);
    return bytesPerSecond;
  }
}

/** True if `hour` is in the range. The range may go past midnight, for example from 22 to 6. */
function includes({ from, to }: NonNullable<BandwidthRule["hours"]>, hour: number): boolean {
  return from < to ? hour >= from && hour < to : hour >= from || hour < to;
}
