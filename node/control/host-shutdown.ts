/**
 * Tracks whether this host is shutting down. It then accepts no VM from other hosts, because the guest would lose
 * power.
 */

export class HostShutdown {
  /** Whether a maintenance run may reboot this host at any moment. */
  isServiced: () => boolean = () => false;
  readonly #drains = new Set<AbortSignal>();

  /** Why this host takes no VM now; undefined if it is not shutting down. */
  get obstacle(): string | undefined {
    if (this.isServiced()) return "it is being serviced, and may reboot";
    return this.#drains.size > 0 ? "it is shutting down" : undefined;
  }

  /**
   * Marks this host as shutting down until `signal` aborts, which happens when the `drain` has ended. Normally the
   * daemon is stopped next. If only the VMs' systemd unit was stopped, the host accepts VMs again.
   */
  lastsUntil(signal: AbortSignal): void {
    if (signal.aborted) return;
    this.#drains.add(signal);
    signal.addEventListener("abort", () => this.#drains.delete(signal), { once: true });
  }
}
