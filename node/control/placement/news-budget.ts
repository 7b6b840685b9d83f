/**
 * Limits how many records about VMs are forwarded for one host, and how many invalid ones a host may send before it is
 * cut off.
 */

import { Allowance } from "../peers/allowance.ts";

/**
 * How many records of one host are forwarded: at first enough for all its VMs to change twice, then this many per
 * second.
 */
const NEWS = { burst: 2048, perSecond: 50 };
/** Maximum number of invalid records that one host may send in a minute. An honest host stays far below this limit. */
const OFFENCES_PER_MINUTE_MAX = 100;

export class NewsBudget {
  readonly #now: () => number;
  readonly #news: Allowance;
  /**
   * How many offences each host has committed in the current minute. Only members have an entry, so the map
   * cannot grow without limit.
   */
  readonly #offences = new Map<string, { count: number; minute: number }>();

  constructor(now: () => number = () => performance.now()) {
    this.#now = now;
    this.#news = new Allowance(NEWS, now);
  }

  /** Whether gossip may forward one more record of `host`. */
  allows(host: string): boolean {
    return this.#news.take(host);
  }

  /** Counts a record of `host` that broke the rules. Returns true when the host has sent too many of them. */
  offended(host: string): boolean {
    const minute = Math.floor(this.#now() / 60_000);
    const known = this.#offences.get(host);
    const count = known?.minute === minute ? known.count + 1 : 1;
    this.#offences.set(host, { count, minute });
    return count > OFFENCES_PER_MINUTE_MAX;
  }
}
