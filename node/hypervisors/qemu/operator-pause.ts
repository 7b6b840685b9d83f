/**
 * Tells a guest that its operator has paused from one that QEMU has stopped for its migration. The event STOP is the same
 * for both. The run state differs, but only until the migration completes, which for a paused guest may take a
 * millisecond. So the order of the events counts too:
 *
 *     QEMU's own stop   PASS  STOP        (device)  PASS  completed
 *     the operator's          STOP  PASS  (device)  PASS  completed
 *
 * QEMU decides to complete after one pass, and makes one more with the guest stopped.
 *
 * A stop for a disk's error looks like the operator's. QEMU sends at most one BLOCK_IO_ERROR a second, so that event may
 * come long after the stop. After any such error, only the run state counts.
 */

import type { QmpClient, QmpEvent } from "../qmp/qmp-client.ts";

/** Asks QEMU. False for a paused guest whose migration has reached its last step: QEMU has another run state for that. */
export async function isPausedIn(client: QmpClient): Promise<boolean> {
  return (await client.execute("query-status")).status === "paused";
}

/** Follows the operator's pauses and resumes during a migration. */
export class OperatorPause {
  readonly #client: QmpClient;
  #isPaused: boolean;
  /** The guest's present stop. `passes`: how many have begun since. `state`: QEMU's answer about it. */
  #stop: { passes: number; isJudged: boolean; state?: string } | undefined;
  #hasDiskFailed = false;
  #asking: Promise<void> = Promise.resolve();

  constructor(client: QmpClient, { isPaused }: { isPaused: boolean }) {
    this.#client = client;
    this.#isPaused = isPaused;
  }

  get isPaused(): boolean {
    return this.#isPaused;
  }

  /** True if the guest is stopped, and nothing shows another cause than its migration. Does not wait for QEMU. */
  get isStoppedByMigration(): boolean {
    if (this.#stop === undefined || this.#isPaused) return false;
    const { state } = this.#stop;
    return state === undefined || state === "finish-migrate";
  }

  /** Call this with each of QEMU's events. */
  observe({ event, data }: QmpEvent): void {
    if (event === "BLOCK_IO_ERROR" && data.action === "stop") this.#hasDiskFailed = true;
    if (event === "STOP") this.#stopped();
    if (event === "RESUME") {
      this.#isPaused = false;
      this.#stop = undefined;
    }
    if (this.#stop === undefined || this.#stop.isJudged || this.#hasDiskFailed) return;
    if (event === "MIGRATION_PASS") this.#stop.passes++;
    const isSwitching =
      event === "MIGRATION" && (data.status === "pre-switchover" || data.status === "device");
    if (this.#stop.passes > (isSwitching ? 0 : 1)) this.#isPaused = true;
    // No later event says more, and QEMU 10 reports `device` twice.
    if (isSwitching || (event === "MIGRATION" && data.status === "completed")) this.#stop.isJudged = true;
  }

  /**
   * Like `isPaused`, but first waits for QEMU's answer about the last stop. QEMU does not answer while it writes the
   * last memory, so end the migration first.
   */
  async isPausedForSure(): Promise<boolean> {
    await this.#asking;
    return this.#isPaused;
  }

  #stopped(): void {
    const stop = { passes: 0, isJudged: false };
    this.#stop = stop;
    // Ignore the error: QEMU has ended.
    this.#asking = this.#client.execute("query-status").then(
      ({ status }) => {
        if (this.#stop === stop) this.#stop.state = status;
        if (status === "io-error") this.#hasDiskFailed = true;
        if (this.#stop === stop && (status === "paused" || status === "io-error"))
          this.#isPaused = status === "paused";
      },
      () => undefined,
    );
  }
}
