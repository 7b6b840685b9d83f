/**
 * Watches a domain's guest on two hosts while a migration is disturbed. Asks the guest over its own socket, so this
 * works even while a daemon is dead. Finds the longest time in which the guest completed no I/O, and whether the
 * guest ever ran on both hosts.
 */

import type { Hypervisor } from "../../../node/hypervisors/hypervisor.ts";
import { WasmHypervisor } from "../../../node/test-guest/wasm-hypervisor.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { pause } from "../../harness/waiting.ts";

export type Watched = {
  /**
   * The longest time in which the guest completed no I/O. It may be too high by the time that one measurement takes,
   * and the pause before it.
   */
  longestGapMs: number;
  /** Set if the guest ran on a host on which it must not run. */
  problem: string | undefined;
};

const POLL_EVERY_MS = 10;

type Look = { isRunning: boolean; operations: number };

export class GuestWatch {
  readonly #domain: string;
  readonly #source: Hypervisor;
  readonly #destination: Hypervisor;
  readonly #stopped = new AbortController();
  readonly #watching: Promise<void>;
  #operations = -1;
  #movedAtMs = performance.now();
  #longestGapMs = 0;
  #ranAtDestination = false;
  #problem: string | undefined;

  private constructor({ source, destination, domain }: WatchParts) {
    this.#domain = domain;
    this.#source = new WasmHypervisor({ runDir: source.runDir });
    this.#destination = new WasmHypervisor({ runDir: destination.runDir });
    this.#watching = this.#watch();
  }

  static start(deps: WatchParts): GuestWatch {
    return new GuestWatch(deps);
  }

  async stop(): Promise<Watched> {
    this.#stopped.abort();
    await this.#watching;
    this.#longestGapMs = Math.max(this.#longestGapMs, performance.now() - this.#movedAtMs);
    return { longestGapMs: Math.round(this.#longestGapMs), problem: this.#problem };
  }

  async #watch(): Promise<void> {
    while (!this.#stopped.signal.aborted) {
      // Ask the destination first. If the domain runs there, it must not run at the source any more. In the opposite
      // order, the domain could move between the two questions, and would seem to run on both hosts.
      const destination = await this.#look(this.#destination);
      if (destination?.isRunning) this.#ranAtDestination = true;
      const source = await this.#look(this.#source);
      if (source?.isRunning && this.#ranAtDestination) {
        this.#problem = "the guest ran at the source after it had run at the destination";
      }
      this.#count(Math.max(source?.operations ?? 0, destination?.operations ?? 0));
      await pause(POLL_EVERY_MS);
    }
  }

  #count(operations: number): void {
    if (operations <= this.#operations) return;
    const now = performance.now();
    if (this.#operations >= 0) this.#longestGapMs = Math.max(this.#longestGapMs, now - this.#movedAtMs);
    this.#operations = operations;
    this.#movedAtMs = now;
  }

  async #look(hypervisor: Hypervisor): Promise<Look | undefined> {
    try {
      const { state, reads, writes } = await hypervisor.inspect(this.#domain);
      return { isRunning: state === "running", operations: Number(reads ?? 0) + Number(writes ?? 0) };
    } catch {
      // If the guest does not answer, it does not run on this host.
      return undefined;
    }
  }
}

type WatchParts = { source: ClusterHost; destination: ClusterHost; domain: string };
