/**
 * Prepares the VM's start at the destination before the handover ("staging"): exports its disks, where writes wait, and
 * connects the hypervisor to them. If the handover does not come, all of this is undone.
 */

import { messageOf } from "../../../../protocol/errors.ts";
import type { Log } from "../../../system/log.ts";

export type StagingDeps = {
  /**
   * Exports the disks, and connects the hypervisor to them. `loaded` resolves when the hypervisor has the VM's memory.
   */
  stage(loaded: Promise<unknown>): Promise<void>;
  unstage(): Promise<void>;
  log: Log;
};

export class Staging {
  readonly #deps: StagingDeps;
  /** Resolves when the preparation that was begun has ended; undefined if none was begun. Never rejects. */
  #work: Promise<void> | undefined;
  #giveUp: ((reason: Error) => void) | undefined;

  constructor(deps: StagingDeps) {
    this.#deps = deps;
  }

  get isBegun(): boolean {
    return this.#work !== undefined;
  }

  /**
   * Begins the preparation once the hypervisor has been `given` all of the memory. If it began earlier, it would
   * delay the memory, for which the frozen guest also waits.
   */
  begin(given: Promise<{ loaded: Promise<void> }>): void {
    const { promise, reject } = Promise.withResolvers<never>();
    this.#giveUp = reject;
    const stage = async (): Promise<void> => {
      const loaded = Promise.race([(await Promise.race([given, promise])).loaded, promise]);
      loaded.catch(() => undefined);
      await this.#deps.stage(loaded);
    };
    this.#work = stage().catch((error: unknown) => {
      // Only log the error: `resume` does the same work again after the handover, and reports what fails.
      this.#deps.log.info("the VM could not be prepared before the handover", {
        reason: messageOf(error),
      });
    });
  }

  /** Call this when the handover has come. Resolves when the preparation is done. */
  async finish(): Promise<void> {
    await this.#work;
    this.#work = undefined;
  }

  async takeBack(): Promise<void> {
    // Do not wait for the rest of the memory stream: it may never come.
    this.#giveUp?.(new Error("the source did not hand the VM over"));
    await this.finish();
    await this.#deps.unstage();
  }
}
