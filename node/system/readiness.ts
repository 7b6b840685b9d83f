/** Waits on the event loop until a descriptor can be read or written, so that no thread has to wait for its peer. */

import { systemCalls } from "./libc.ts";

export type Readiness = "readable" | "writable";

type Events = Record<Readiness, boolean>;
type OnEvents = (status: number, events: Events) => void;
type Poll = { start(wanted: Events, listener: OnEvents): void; stop(): void; close(): void };

/** koffi's own types lack the listener's first argument. */
const polls = systemCalls(
  (_libc, koffi) => koffi.node.poll as unknown as (fd: number, wanted: Events, listener: OnEvents) => Poll,
);

export class ReadinessWatch {
  readonly #waiting: Record<Readiness, (() => void)[]> = { readable: [], writable: [] };
  #poll: Poll | undefined;

  /** Makes the descriptor non-blocking. Node itself must not watch the same descriptor. */
  constructor(fd: number) {
    this.#poll = polls()!(fd, { readable: false, writable: false }, this.#onEvents);
  }

  /** Resolves when the descriptor is ready, has failed, or this watch is closed. */
  until(readiness: Readiness): Promise<void> {
    if (this.#poll === undefined) return Promise.resolve();
    return new Promise((resolve) => {
      this.#waiting[readiness].push(resolve);
      this.#watch();
    });
  }

  /** Call this before closing the descriptor. */
  close(): void {
    this.#poll?.close();
    this.#poll = undefined;
    for (const waiting of Object.values(this.#waiting)) for (const resolve of waiting.splice(0)) resolve();
  }

  readonly #onEvents: OnEvents = (status, events) => {
    const woken = (["readable", "writable"] as const).flatMap((readiness) =>
      status < 0 || events[readiness] ? this.#waiting[readiness].splice(0) : [],
    );
    this.#watch();
    // Node runs no promise after a call from koffi's watch, but it does after an immediate.
    setImmediate(() => {
      for (const resolve of woken) resolve();
    });
  };

  #watch(): void {
    const wanted = {
      readable: this.#waiting.readable.length > 0,
      writable: this.#waiting.writable.length > 0,
    };
    if (wanted.readable || wanted.writable) this.#poll?.start(wanted, this.#onEvents);
    else this.#poll?.stop();
  }
}
