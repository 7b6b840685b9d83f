/**
 * Keeps track of the flush of a frozen VM's last writes, which runs while the destination prepares. The handover waits
 * for it: from then on, the blocks that the destination lacks must survive a power loss of this host.
 */
export class LastWrites {
  #areDurable: Promise<boolean> = Promise.resolve(true);

  /**
   * Call this when the disks no longer accept writes. `durable` resolves when all earlier writes are on disk, and
   * rejects if the flush failed.
   */
  fenced(durable: Promise<void>): void {
    this.#areDurable = Promise.all([this.#areDurable, durable]).then(
      // If an earlier flush failed, the result stays false, even if this flush succeeds: the kernel reports a lost
      // write only once.
      ([wereDurable]) => wereDurable,
      () => false,
    );
  }

  /** Resolves when the flushes of all last writes have ended: true if none failed. Never rejects. */
  areDurable(): Promise<boolean> {
    return this.#areDurable;
  }
}
