/**
 * Takes and releases the lock that lets one outgoing migration copy memory at a time. If its destination
 * does not answer, a migration "rests": it releases the lock, and others go first.
 */

import type { SourceState } from "../../../../protocol/source.ts";
import { Limit } from "../../transfer/stall-watch.ts";
import type { SharedLocks } from "./outgoing-deps.ts";

/** After this time without a link, a migration lets others go first. */
const REST_AFTER_MS = 3_000;

export class LockHold {
  readonly #locks: SharedLocks;
  /** Identifies this migration among those that wait for the memory lock. */
  readonly #holder: object;
  /**
   * Lets other migrations go first when the destination has not answered, or has had no room for the VM, for
   * `REST_AFTER_MS`.
   */
  readonly #absence = new Limit(REST_AFTER_MS, () => this.#rest(true));
  #isResting = false;

  constructor(locks: SharedLocks, holder: object) {
    this.#locks = locks;
    this.#holder = holder;
  }

  get isResting(): boolean {
    return this.#isResting;
  }

  /** Resolves when the migration holds the lock, or has ended while it waited. */
  async take(): Promise<void> {
    await this.#locks.memory.take(this.#holder);
  }

  /** Call this after each step of the state machine. Releases the lock when the migration does not need it now. */
  observe(state: SourceState): void {
    const isAway = isUndecided(state) && isAwaitingPeer(state);
    this.#absence.see(isAway);
    if (!isAway && this.#isResting) this.#rest(false);
    if (!usesMemory(state) || this.#isResting) this.#locks.memory.leave(this.#holder);
  }

  #rest(isResting: boolean): void {
    this.#isResting = isResting;
    if (isResting) this.#locks.memory.leave(this.#holder);
    this.#locks.changed();
  }

  stop(): void {
    this.#absence.see(false);
  }
}

/** True until the VM's host is known and all blocks have been sent. */
export function isUndecided({ phase }: SourceState): boolean {
  return phase !== "aborting" && phase !== "aborted" && phase !== "finishing" && phase !== "completed";
}

/** True from the start of the memory copy until the VM runs at the destination. */
function usesMemory({ phase }: SourceState): boolean {
  return ["memory-copy", "freezing", "preparing", "handing-over"].includes(phase);
}

/** True while the migration can only wait for the destination. */
function isAwaitingPeer(state: SourceState): boolean {
  return state.phase === "negotiating" || ("link" in state && state.link !== "up");
}

/** True after the handover while the destination does not report progress. */
export function isUnheard(state: SourceState): boolean {
  if (state.phase === "handing-over") return true;
  return state.phase === "post-copy" && (state.link === "down" || state.problem !== undefined);
}
