/**
 * Measures how fast the voters' clocks run relative to this host's. A voter that grants a lease promises not to elect
 * another owner for some time. With a faster clock it ends that promise earlier than this host expects, and could vote
 * for another owner while the guest still runs (FAILOVER.md §23.2).
 */

/**
 * One sample of a voter's clock: it showed `theirsMs` at some moment between `sentAtMs` and `answeredAtMs` on this
 * host's clock.
 */
export type Reading = { sentAtMs: number; answeredAtMs: number; theirsMs: number };

const MEASURE_FOR_MS = 10_000;
/** The lease timings have enough margin for a clock that runs this much faster. */
const TOLERATED_RATE = 1.01;

export class ClockRates {
  /** For each voter: the reading that began the present measurement, and the results of the last two. */
  readonly #voters = new Map<string, { first: Reading; rates: readonly [number, number] }>();

  see(host: string, reading: Reading): void {
    const { first = reading, rates = [1, 1] } = this.#voters.get(host) ?? {};
    if (reading.sentAtMs - first.sentAtMs < MEASURE_FOR_MS)
      return void this.#voters.set(host, { first, rates });
    // The messages' delay counts as this host's time, so a slow link never makes a clock look fast.
    const rate = (reading.theirsMs - first.theirsMs) / (reading.answeredAtMs - first.sentAtMs);
    this.#voters.set(host, { first: reading, rates: [rates[1], rate] });
  }

  /**
   * A lower bound for the rate of the voter's clock relative to this host's; 1 if it is not too fast. Two measurements
   * in a row must show the rate, because a single one may be a clock jump, as on a host that is itself a VM and was
   * paused.
   */
  of(host: string): number {
    const rate = Math.min(...(this.#voters.get(host)?.rates ?? [1]));
    return rate > TOLERATED_RATE ? rate : 1;
  }

  /** Returns how many ms early a voter's fast clock ends its promise not to elect another owner. */
  earlierMs(host: string, promiseMs: number): number {
    return Math.ceil(promiseMs - promiseMs / this.of(host));
  }
}
