/**
 * Measures how fast the voters' clocks run beside this host's. A voter with a faster clock ends its promise earlier than
 * this host expects, and could vote for another owner while the guest still runs (GUARD.md §23.2).
 */

/** The voter's clock showed `theirsMs` at some instant between `sentAtMs` and `answeredAtMs` of this host's clock. */
export type Reading = { sentAtMs: number; answeredAtMs: number; theirsMs: number };

const MEASURE_FOR_MS = 10_000;
/** The times of a lease leave room for this rate. */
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
   * How many times as fast as this host's the voter's clock runs at least; 1 if it is not too fast. Two measurements in a
   * row have to show that, because a single one also shows a jump, as after the pause of a virtual machine.
   */
  of(host: string): number {
    const rate = Math.min(...(this.#voters.get(host)?.rates ?? [1]));
    return rate > TOLERATED_RATE ? rate : 1;
  }

  /** How much earlier than `promiseMs` the voter's promise ends on this host's clock. */
  earlierMs(host: string, promiseMs: number): number {
    return Math.ceil(promiseMs - promiseMs / this.of(host));
  }
}
