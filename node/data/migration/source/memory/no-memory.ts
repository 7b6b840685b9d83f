/**
 * The memory stream of a VM that is off: it is empty, and a freeze succeeds at once. So such a VM migrates by the same
 * steps as a running one, with the same records and promises.
 */

import type { OutgoingMemory } from "../../../../hypervisors/hypervisor.ts";
import type { Resting } from "../source-deps.ts";

/** An empty pass is reported at this interval, because the migration freezes a VM only after a pass. */
const PASS_EVERY_MS = 50;

type Listener = Parameters<OutgoingMemory["onPass"]>[0];

export class NoMemory implements OutgoingMemory {
  readonly stream: AsyncIterable<Uint8Array> = nothing();
  #tell: Listener = () => undefined;
  #passCount = 0;
  #passes: NodeJS.Timeout | undefined;
  #isFrozen = false;
  readonly #resting: Resting | undefined;

  constructor(resting?: Resting) {
    this.#resting = resting;
  }

  /**
   * Resolves when no other program can start the VM here any more. The disks are checked for the last time after that.
   */
  static async begin(resting?: Resting): Promise<NoMemory> {
    await resting?.leaves();
    return new NoMemory(resting);
  }

  onPass(listener: Listener): void {
    this.#tell = listener;
    this.#go();
  }

  async freeze(): Promise<void> {
    clearInterval(this.#passes);
    // `begin` has called `leaves` already, but the late `cancel` of an earlier stream may have undone it.
    await this.#resting?.leaves();
    this.#isFrozen = true;
  }

  async ended(): Promise<number> {
    return 0;
  }

  async thaw(): Promise<void> {
    this.#isFrozen = false;
    this.#go();
  }

  async cancel({ mayRun } = { mayRun: false }): Promise<void> {
    clearInterval(this.#passes);
    // Let other programs start the VM here again, unless it was handed over (frozen, and not allowed to run).
    if (!this.#isFrozen || mayRun) await this.#resting?.stays();
  }

  #go(): void {
    clearInterval(this.#passes);
    this.#passes = setInterval(() => {
      this.#passCount += 1;
      this.#tell({ number: this.#passCount, remainingBytes: 0, converged: true });
    }, PASS_EVERY_MS);
    this.#passes.unref();
  }
}

async function* nothing(): AsyncGenerator<Uint8Array> {}
