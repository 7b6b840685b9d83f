/**
 * Limits how long a frozen guest waits for its destination. The last pass over memory, during which the guest runs,
 * does not count.
 *
 * If memory is still arriving when the time is over, the link is too slow, and the migration fails: another attempt
 * would end in the same way. Any other cause, such as a stalled link, may pass, so the migration is tried again with a
 * new session.
 */

import { formatSize } from "../../../../system/sizes.ts";
import type { MemoryRelay } from "./memory-relay.ts";

/** After this many attempts in a row in which the destination was not prepared in time, the migration fails. */
const ATTEMPTS_MAX = 3;

export type StandstillHooks = {
  tryAgain(error: Error): void;
  /** Called when a freeze has taken too long. `isTooBusy`: the cause is the amount of memory that the guest writes. */
  inVain(reason: string, isTooBusy: boolean): void;
};

export class Standstill {
  readonly #limitMs: number;
  readonly #hooks: StandstillHooks;
  #attempts = 0;
  #timer: NodeJS.Timeout | undefined;

  constructor(limitMs: number, hooks: StandstillHooks) {
    this.#limitMs = limitMs;
    this.#hooks = hooks;
  }

  /** Starts the clock for a guest that has stopped `agoMs` ago. Does nothing if the clock runs already. */
  begin(relay: Pick<MemoryRelay, "takenBytes" | "leftBytes">, agoMs = 0): void {
    if (this.#timer !== undefined) return;
    const takenBefore = relay.takenBytes;
    const halfMs = Math.max(0, this.#limitMs - agoMs) / 2;
    this.#timer = setTimeout(() => {
      const takenAtHalf = relay.takenBytes;
      this.#timer = setTimeout(() => this.#isOver(relay, { takenBefore, takenAtHalf }), halfMs);
    }, halfMs);
  }

  #isOver(
    relay: Pick<MemoryRelay, "takenBytes" | "leftBytes">,
    { takenBefore, takenAtHalf }: { takenBefore: number; takenAtHalf: number },
  ): void {
    this.#timer = undefined;
    this.#attempts += 1;
    const takenBytes = relay.takenBytes - takenBefore;
    const waited = `the guest stood still for ${this.#limitMs} ms and`;
    if (relay.takenBytes > takenAtHalf && relay.leftBytes > 0) {
      const rest = `only ${formatSize(takenBytes)} of the rest of its memory had arrived`;
      this.#hooks.inVain(`${waited} ${rest}: the link is too slow for what it writes`, true);
    } else if (this.#attempts >= ATTEMPTS_MAX) {
      this.#hooks.inVain(`${waited} the destination was not ready, ${this.#attempts} times in a row`, false);
    } else
      this.#hooks.tryAgain(
        new Error(`the destination was not ready to run the VM after ${this.#limitMs} ms`),
      );
  }

  /** Stops the clock, because the guest runs again, here or at the destination. Idempotent. */
  end(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }
}
