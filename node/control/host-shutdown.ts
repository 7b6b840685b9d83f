/** Knows whether this host is shutting down. It then takes no VM from other hosts, because the guest would lose its power. */

export class HostShutdown {
  readonly #drains = new Set<AbortSignal>();

  /** Why this host takes no VM now; undefined if it is not shutting down. */
  get obstacle(): string | undefined {
    return this.#drains.size > 0 ? "it is shutting down" : undefined;
  }

  /**
   * The shutdown lasts until `signal` aborts, when its `drain` has ended. The daemon is stopped next. If only the unit of
   * the VMs was stopped, the host takes VMs again.
   */
  lastsUntil(signal: AbortSignal): void {
    if (signal.aborted) return;
    this.#drains.add(signal);
    signal.addEventListener("abort", () => this.#drains.delete(signal), { once: true });
  }
}
