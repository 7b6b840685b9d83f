/** Reports each of the hypervisor's passes over a VM's memory to the migration. */

/** `number` counts the passes. `converged`: the rest is small enough to freeze the VM. */
export type MemoryPass = {
  number: number;
  remainingBytes: number;
  converged: boolean;
  /** Bytes of the stream that the hypervisor has written, and that its reader has not got yet. */
  bufferedBytes?: number;
  /** Set if the hypervisor has sent changes in place of pages: the bytes of memory that it worked through in a second. */
  comparedPerSecond?: number;
  /** The hypervisor makes no more passes until `freeze`, so the remaining size is not known yet. */
  isHeld?: true;
  /** The hypervisor is about to pause the guest. If more remains than `PauseLimit` allows, it restarts the stream. */
  isLast?: true;
};

export class MemoryPasses {
  readonly #listeners: ((pass: MemoryPass) => void)[] = [];
  #last: MemoryPass | undefined;

  /** The last pass of the present stream; undefined until its first pass has ended. */
  get last(): MemoryPass | undefined {
    return this.#last;
  }

  /** Calls `listener` after each pass, and at once if a pass has ended already. */
  listen(listener: (pass: MemoryPass) => void): void {
    this.#listeners.push(listener);
    if (this.#last !== undefined) listener(this.#last);
  }

  ended(pass: MemoryPass): void {
    this.#last = pass;
    for (const listener of this.#listeners) listener(pass);
  }

  /** Call this when another stream begins, which sends all memory again. */
  forget(): void {
    this.#last = undefined;
  }
}
