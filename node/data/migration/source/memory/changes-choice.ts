/**
 * Decides whether the memory stream sends the changes of pages (PROTOCOL.md §2.10). That takes a cache on both hosts
 * and a digest of every message, also while the guest is frozen. So it is only worth it on a link that is really slow.
 */

import type { Pace } from "../../../../transport/network.ts";
import type { RateLimiter } from "../../../transfer/rate-limiter.ts";
import { isSlow, isSlowerThanComparing } from "../../../transfer/slow-link.ts";

/** On a fast link, page caching starts only after this much memory was resent. Most guests never need it. */
const BUSY_RESENT_BYTES = 32 << 20;
/**
 * Within one site, the kernel measures a link over less than a millisecond. Whenever the destination is busy for a moment,
 * even loopback looks slow. So such a link has to look slow for this long.
 */
const LASTING_MS = 1_000;

export type ChangesDeps = {
  /** True if the hypervisor sends changes from its third pass on. Then only a link that has become slow gains. */
  hypervisorCompares?: boolean;
  pace(): Pace | undefined;
  limiter: Pick<RateLimiter, "bytesPerSecond">;
  /** How many bytes of the stream the destination takes in a second. */
  takenPerSecond(): number;
  /** Whether the predicted pause is longer than the goal. */
  isPauseTooLong(): boolean;
  nowMs(): number;
};

export class ChangesChoice {
  readonly #deps: ChangesDeps;
  #slowSinceMs: number | undefined;

  constructor(deps: ChangesDeps) {
    this.#deps = deps;
  }

  /** Call this for each piece of the stream. `resentBytes`: how much memory the stream has had since its first pass. */
  wantsChanges(resentBytes: number): boolean {
    const { limiter, isPauseTooLong } = this.#deps;
    const [pace, nowMs] = [this.#deps.pace(), this.#deps.nowMs()];
    const needsOurs = resentBytes >= BUSY_RESENT_BYTES && this.#deps.hypervisorCompares !== true;
    // If a busy guest would be throttled, judge by what arrives: the kernel sees only the way to a tunnel's near end.
    const isBusy = needsOurs && isPauseTooLong();
    if (isBusy && isSlowerThanComparing({ bytesPerSecond: this.#deps.takenPerSecond() }, limiter))
      return true;
    const isWorthIt = needsOurs ? isSlowerThanComparing : isSlow;
    this.#slowSinceMs = isWorthIt(pace, limiter) ? (this.#slowSinceMs ?? nowMs) : undefined;
    if (this.#slowSinceMs === undefined) return false;
    const isCertain = pace?.isNear !== true || isWorthIt(undefined, limiter);
    return isCertain || nowMs - this.#slowSinceMs >= LASTING_MS || isPauseTooLong();
  }
}
