/** Counts the bytes that one process relays, and enforces the relay's rate limit and monthly quota. */

export type RelayLimits = {
  /** Shared by all relayed connections of this process, in both directions. */
  bytesPerSecondMax?: number | undefined;
  /** Adds `bytes` to the month's count, and returns how many more this process may relay. */
  account(bytes: number): Promise<number>;
};

const ACCOUNT_AFTER_MS = 1_000;
/** The rate limit allows a burst of this length, so that a late timer costs no throughput. */
const BURST_MS = 50;

export class RelayMeter {
  #limits: RelayLimits = { account: async () => Number.POSITIVE_INFINITY };
  #unaccountedBytes = 0;
  /** The remaining monthly quota: the last result of `account`, minus the relayed bytes that it did not include. */
  #leftBytes = Number.POSITIVE_INFINITY;
  #totalBytes = 0;
  /** The time from which more bytes may be relayed without exceeding the rate. */
  #freeAtMs = 0;
  #timer: NodeJS.Timeout | undefined;

  setLimits(limits: RelayLimits): void {
    this.#limits = limits;
  }

  get bytesPerSecondMax(): number | undefined {
    return this.#limits.bytesPerSecondMax;
  }

  /** Whether the monthly quota is used up, except for `keptBytes`. */
  isUsedUp(keptBytes = 0): boolean {
    return this.#leftBytes <= keptBytes;
  }

  /** Counts relayed bytes. Returns how many milliseconds their connection must wait before it relays more. */
  spend(bytes: number): number {
    this.#unaccountedBytes += bytes;
    this.#totalBytes += bytes;
    this.#leftBytes -= bytes;
    this.#timer ??= setTimeout(() => void this.settle(), ACCOUNT_AFTER_MS).unref();
    const { bytesPerSecondMax } = this.#limits;
    if (bytesPerSecondMax === undefined) return 0;
    const nowMs = performance.now();
    this.#freeAtMs = Math.max(this.#freeAtMs, nowMs - BURST_MS) + (1000 * bytes) / bytesPerSecondMax;
    return Math.max(0, this.#freeAtMs - nowMs);
  }

  /** Reports the bytes relayed since the last call, and learns how many are left. Never rejects. */
  async settle(): Promise<void> {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    const [bytes, totalBefore] = [this.#unaccountedBytes, this.#totalBytes];
    this.#unaccountedBytes = 0;
    // The call fails only while the daemon ends.
    const leftBytes = await this.#limits.account(bytes).catch(() => 0);
    this.#leftBytes = leftBytes - (this.#totalBytes - totalBefore);
  }
}
