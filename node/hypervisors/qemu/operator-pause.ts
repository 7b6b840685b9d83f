/** Tells a guest that its operator has paused from one that QEMU has stopped for its migration. */

import type { QmpClient, QmpEvent } from "../qmp/qmp-client.ts";

/** Asks QEMU. False for a paused guest whose migration has reached its last step: QEMU has another run state for that. */
export async function isPausedIn(client: QmpClient): Promise<boolean> {
  return (await client.execute("query-status")).status === "paused";
}

/** Follows the operator's pauses and resumes during a migration. */
export class OperatorPause {
  readonly #client: QmpClient;
  #isPaused: boolean;
  /** Counts the events STOP and RESUME, so that an outdated answer is ignored. */
  #changes = 0;
  #asking: Promise<void> = Promise.resolve();

  constructor(client: QmpClient, { isPaused }: { isPaused: boolean }) {
    this.#client = client;
    this.#isPaused = isPaused;
  }

  get isPaused(): boolean {
    return this.#isPaused;
  }

  /** Call this with each of QEMU's events. Returns true if the event ends the operator's pause. */
  observe({ event }: QmpEvent): boolean {
    if (event !== "STOP" && event !== "RESUME") return false;
    const change = ++this.#changes;
    if (event === "RESUME") {
      const wasPaused = this.#isPaused;
      this.#isPaused = false;
      return wasPaused;
    }
    // The event does not say who has stopped the guest. Ignore the error: QEMU has ended.
    this.#asking = isPausedIn(this.#client).then(
      (isPaused) => {
        if (change === this.#changes) this.#isPaused = isPaused;
      },
      () => undefined,
    );
    return false;
  }

  /**
   * Like `isPaused`, but first waits for QEMU's answer about the last stop. QEMU does not answer while it writes the
   * last memory, so end the migration first.
   */
  async isPausedForSure(): Promise<boolean> {
    await this.#asking;
    return this.#isPaused;
  }
}
