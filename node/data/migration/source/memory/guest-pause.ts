/**
 * Follows whether the operator has paused a migrating guest. It arrives as it was at the freeze, and a failed migration
 * leaves it as the operator has left it.
 */

import type { DestinationMessage } from "../../../../../protocol/messages.ts";
import type { OutgoingMemory } from "../../../../hypervisors/hypervisor.ts";
import type { Session } from "../../session.ts";
import type { SourceRun } from "../source-deps.ts";

export class GuestPause {
  readonly #run: SourceRun;
  #isPaused: boolean;

  constructor(run: SourceRun) {
    this.#run = run;
    this.#isPaused = run.deps.isPaused;
  }

  /** As of the last call of `follow`. */
  get isPaused(): boolean {
    return this.#isPaused;
  }

  /** Call this when a memory stream has begun, and after its freeze. Returns true if the guest's state has changed. */
  async follow(memory: OutgoingMemory): Promise<boolean> {
    const isPaused = memory.isPaused?.() ?? false;
    if (isPaused === this.#isPaused) return false;
    this.#isPaused = isPaused;
    await this.#run.deps.notePause?.(isPaused);
    return true;
  }

  /** Tells the destination the guest's state. */
  tell(session: Session<DestinationMessage>): void {
    if (!this.#run.deps.isOff) session.send({ type: "guest-state", isPaused: this.#isPaused });
  }

  /** For a suspended guest whose migration is given up: true if it must not be resumed. `memory`: its last stream. */
  async staysPaused(memory: OutgoingMemory | undefined): Promise<boolean> {
    const { context, deps } = this.#run;
    // Ignore the error: a guest that the migration may have frozen must not stay so.
    const asked = deps.hypervisor.isPaused(context.domain.id).catch(() => false);
    return (await asked) || (memory?.isPaused?.() ?? this.#isPaused);
  }
}
