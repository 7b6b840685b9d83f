/**
 * Follows whether the operator has paused a migrating guest. It arrives as it was at the freeze, and a failed migration
 * leaves it as the operator has left it.
 */

import type { DestinationMessage } from "../../../../protocol/messages.ts";
import type { OutgoingMemory } from "../../../hypervisors/hypervisor.ts";
import type { Session } from "../session.ts";
import type { DestinationLink } from "./destination-link.ts";
import type { SourceRun } from "./source-deps.ts";

export class GuestPause {
  readonly #run: SourceRun;
  readonly #link: DestinationLink;
  #isPaused: boolean;

  constructor(run: SourceRun, link: DestinationLink) {
    this.#run = run;
    this.#link = link;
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

  /** Tells the destination the guest's state. Throws if that has changed, and the destination would not understand. */
  tell(session: Session<DestinationMessage>): void {
    const { isOff, isPaused: wasPaused, toName } = this.#run.deps;
    const isPaused = this.#isPaused;
    if (isOff) return;
    if (this.#link.has("guest-state")) session.send({ type: "guest-state", isPaused });
    else if (isPaused !== wasPaused)
      throw new Error(
        `its guest was ${isPaused ? "paused" : "resumed"} meanwhile, which the earlier version of Sojourn on ${toName} would undo`,
      );
  }

  /** For a suspended guest whose migration is given up: true if it must not be resumed. `memory`: its last stream. */
  async staysPaused(memory: OutgoingMemory | undefined): Promise<boolean> {
    const { context, deps } = this.#run;
    // Ignore the error: a guest that the migration may have frozen must not stay so.
    const asked = deps.hypervisor.isPaused(context.domain.id).catch(() => false);
    return (await asked) || (memory?.isPaused?.() ?? this.#isPaused);
  }
}
