/**
 * The clock for times that are compared between hosts. It also remembers which hosts' clocks are ahead.
 *
 * A machine without a battery for its clock starts in 1970, and gets the time later. Until then, this host would refuse
 * the records of all others, because they are dated in the future, and the others would ignore its own records as
 * outdated. So this clock takes the time from the records of the others while the machine's own was never set.
 */

import type { Clock } from "../../system/clock.ts";

/** The oldest Node that runs this program is from March 2025. A clock that shows an earlier time was never set. */
const BEGINNING_MS = Date.UTC(2025, 2, 1);
/** How long a host's clock counts as ahead after its last refused record. Each exchange of records renews that. */
const DIFFERENCE_KEPT_MS = 5 * 60_000;

/**
 * The clock that membership and placement use. `heard` and `refused` are optional, so tests can pass a plain `Clock`.
 */
export type GossipClock = Clock & Partial<Pick<ClusterClock, "heard" | "refused">>;

export function isPossibleTime(wallMs: number): boolean {
  return wallMs >= BEGINNING_MS;
}

export type AheadOfUs = { host: string; aheadMs: number };

export class ClusterClock implements Clock {
  readonly #clock: Clock;
  /** The latest timestamp seen in another host's record, and when it was received. */
  #latest = { wallMs: 0, atMs: 0 };
  /** For each host, the date of its last refused record, and when that record came. */
  readonly #refused = new Map<string, { datedMs: number; atMs: number }>();

  readonly #madeAtMs: number;
  #startedAtMs = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
    this.#madeAtMs = clock.nowMs();
  }

  /**
   * When this daemon started. If the machine's clock was not set then, the start time is computed once the clock is
   * set.
   */
  get startedAtMs(): number {
    if (!isPossibleTime(this.#startedAtMs))
      this.#startedAtMs = Math.floor(this.#clock.wallMs() - this.nowMs() + this.#madeAtMs);
    return this.#startedAtMs;
  }

  readonly nowMs = (): number => this.#clock.nowMs();

  readonly wallMs = (): number => {
    const own = this.#clock.wallMs();
    if (isPossibleTime(own)) return own;
    return Math.max(own, Math.floor(this.#latest.wallMs + this.nowMs() - this.#latest.atMs));
  };

  /** Whether the system clock has been set, that is, shows a plausible date. */
  get isSet(): boolean {
    return isPossibleTime(this.#clock.wallMs());
  }

  /**
   * Takes the time from other hosts' records if the system clock is unset. Call it before validating the records.
   * `dated` returns their latest timestamp, and is called only in that case.
   */
  heard(dated: () => number): void {
    if (this.isSet) return;
    const wallMs = dated();
    if (wallMs > this.wallMs()) this.#latest = { wallMs, atMs: this.nowMs() };
  }

  /** Call this when a record of `host` was refused because it is dated in the future. */
  refused(host: string, datedMs: number): void {
    this.#refused.set(host, { datedMs, atMs: this.nowMs() });
  }

  /**
   * Returns the hosts whose records are refused as future-dated, each with a lower bound for how far its clock is
   * ahead.
   */
  ahead(): readonly AheadOfUs[] {
    const [nowMs, wallMs] = [this.nowMs(), this.wallMs()];
    for (const [host, { atMs }] of this.#refused) {
      if (nowMs - atMs > DIFFERENCE_KEPT_MS) this.#refused.delete(host);
    }
    return [...this.#refused]
      .map(([host, { datedMs, atMs }]) => ({ host, aheadMs: datedMs + nowMs - atMs - wallMs }))
      .filter(({ aheadMs }) => aheadMs > 0);
  }
}
