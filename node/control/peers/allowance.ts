/** A token bucket per host. It limits the work, such as signature checks, that each peer can cause on this host. */

export type AllowanceLimits = { readonly burst: number; readonly perSecond: number };

export class Allowance {
  readonly #limits: AllowanceLimits;
  readonly #now: () => number;
  /** The tokens left in the bucket of each host (or each caller, in the audit log). Entries are never removed. */
  readonly #left = new Map<string, { amount: number; atMs: number }>();

  constructor(limits: AllowanceLimits, now: () => number = () => performance.now()) {
    this.#limits = limits;
    this.#now = now;
  }

  /** Returns whether `host` may use `amount` more now. If so, subtracts the amount from what is left. */
  take(host: string, amount = 1): boolean {
    const { burst, perSecond } = this.#limits;
    const now = this.#now();
    const known = this.#left.get(host) ?? { amount: burst, atMs: now };
    const left = Math.min(burst, known.amount + ((now - known.atMs) / 1000) * perSecond);
    const isAllowed = left >= amount;
    this.#left.set(host, { amount: isAllowed ? left - amount : left, atMs: now });
    return isAllowed;
  }
}
