/**
 * Repeats a request for a lease on a new connection as soon as a short outage is over. TCP doubles its wait after each
 * attempt, so after an outage of 7 s it would send again at 13 s, when the guest is suspended already.
 */

import { setTimeout as pause } from "node:timers/promises";
import type { Links } from "../peers/links.ts";

const DIAL_AGAIN_MS = 200;

export class FreshLinks {
  readonly #links: Pick<Links, "revive" | "watch">;
  readonly #answeredAtMs = new Map<string, number>();

  constructor(links: Pick<Links, "revive" | "watch">) {
    this.#links = links;
  }

  /**
   * Calls `ask`. If it fails or takes longer than `leaseMs / 10`, reconnects to the host and calls `ask` again. Does
   * not retry if the host has been silent for longer than `leaseMs`.
   */
  async ask<T>(host: string, leaseMs: number, ask: () => Promise<T>): Promise<T> {
    const untilMs = (this.#answeredAtMs.get(host) ?? -Infinity) + leaseMs;
    const answered = new AbortController();
    const isStalled = this.#links.watch(host);
    const first = ask();
    const again = async (): Promise<T> => {
      await pause(leaseMs / 10, undefined, { signal: answered.signal, ref: false });
      while (performance.now() < untilMs) {
        const isThere = await this.#links.revive(host, isStalled);
        if (answered.signal.aborted) break;
        if (isThere) return ask();
        await pause(DIAL_AGAIN_MS, undefined, { signal: answered.signal, ref: false });
      }
      return first;
    };
    try {
      const answer = await (performance.now() < untilMs ? Promise.any([first, again()]) : first);
      this.#answeredAtMs.set(host, performance.now());
      return answer;
    } finally {
      answered.abort();
    }
  }
}
