/** Decides after each pass over a Xen guest's memory whether another one follows. save-helper.ts carries that out. */

import { setTimeout as pause } from "node:timers/promises";
import { STUCK_SHRINK } from "../../../protocol/pause-policy.ts";
import type { PauseLimit } from "../hypervisor.ts";
import type { MemoryPass } from "../memory-passes.ts";
import type { Order } from "./save-helper-protocol.ts";

export type SteeringDeps = {
  limit(): PauseLimit | undefined;
  isFreezing(): boolean;
  report(pass: MemoryPass): void;
};

const PAGE_BYTES = 4096;
/** libxc's own rule suspends the guest after this many passes, or with fewer than `FEW_PAGES` dirty pages. */
export const LIVE_PASSES = 5;
const FEW_PAGES = 50;
/** The time between passes that gain nothing. Each pass costs the guest a fault for every page that it writes. */
const REST_MS = 100;

export class SteeredPasses {
  readonly #deps: SteeringDeps;
  #last: Order | undefined;
  #number = 0;
  /** How many pages were dirty after the previous pass. */
  #pagesBefore = Number.POSITIVE_INFINITY;

  constructor(deps: SteeringDeps) {
    this.#deps = deps;
  }

  /** How many passes have begun, with that of the suspended guest. */
  get number(): number {
    return this.#number;
  }

  /** False while the helper has not reported, and for an xl that runs without it. */
  get hasBegun(): boolean {
    return this.#last !== undefined;
  }

  /** True while xl cannot suspend the guest. */
  get keepsGuestRunning(): boolean {
    return this.hasBegun && this.#last !== "suspend";
  }

  /** Returns the answer to a count of the helper. */
  async orderAfter(dirtyPages: number): Promise<Order> {
    if (this.#last === undefined) return this.#order("pass");
    // This count has waited in the pipe, behind its pass. On a slow or lost link the guest has written more since.
    if (this.#last === "pass") return this.#order("count");
    const isFew = dirtyPages < FEW_PAGES;
    const converged = isFew || dirtyPages > this.#pagesBefore * STUCK_SHRINK || this.#number >= LIVE_PASSES;
    const remainingBytes = dirtyPages * PAGE_BYTES;
    this.#pagesBefore = dirtyPages;
    // Report first: the listeners may accept a longer pause.
    this.#deps.report({ number: this.#number, remainingBytes, converged });
    const limit = this.#deps.limit();
    const isUrgent = limit?.isUrgent() ?? false;
    const isDue = (converged || isUrgent) && remainingBytes <= (limit?.restBytesMax() ?? remainingBytes);
    if (isDue && this.#deps.isFreezing()) return this.#order("suspend");
    if (isFew || (isDue && !isUrgent)) await pause(REST_MS);
    return this.#order("pass");
  }

  #order(order: Order): Order {
    this.#last = order;
    if (order !== "count") this.#number += 1;
    return order;
  }
}
