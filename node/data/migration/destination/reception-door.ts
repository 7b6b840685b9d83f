/**
 * The queue of sources that wait until this host has room for one more VM. This host simply does not answer their
 * message `begin` yet. Sources of every version wait for that answer without a time limit.
 */

export class ReceptionDoor {
  readonly #deps: { atOnceMax: number; busy(): number };
  readonly #waiting: (() => void)[] = [];
  /** Number of VMs that were admitted just now and that `busy` does not count yet. */
  #entering = 0;

  constructor(deps: { atOnceMax: number; busy(): number }) {
    this.#deps = deps;
  }

  /** Number of waiting sources. */
  get queueLength(): number {
    return this.#waiting.length;
  }

  /** Waits until there is room for one more VM, then runs `work`. `busy` must count that VM afterwards. */
  async enter<T>(work: () => Promise<T>): Promise<T> {
    if (this.#hasRoom() && this.#waiting.length === 0) this.#entering += 1;
    else await new Promise<void>((resolve) => this.#waiting.push(resolve));
    try {
      return await work();
    } finally {
      this.#entering -= 1;
      this.look();
    }
  }

  /** Admits waiting sources if there is room. Call it whenever a VM no longer counts as being received. */
  look(): void {
    while (this.#waiting.length > 0 && this.#hasRoom()) {
      this.#entering += 1;
      this.#waiting.shift()!();
    }
  }

  #hasRoom(): boolean {
    return this.#deps.busy() + this.#entering < this.#deps.atOnceMax;
  }
}
