/**
 * Sends a running guest's memory before its freeze (pre-copy). Each pass sends the pages that changed during the last one.
 * When the guest is frozen, the rest (the tail) is sent with an end mark.
 *
 *   passes ──freeze──▶ tail ──▶ ended ──thaw──▶ passes
 *
 * The dirty log, written by the guest and its host, names the pages that may have changed. A comparison with a copy of the
 * sent memory shows those that did. A page's log byte is cleared before the page is read.
 */

import { setImmediate as nextTurn } from "node:timers/promises";
import type { GuestMachine } from "./guest-machine.ts";
import { ALWAYS_DIRTY_BYTES, DIRTY_LOG, PAGE_BYTES } from "./layout.ts";
import { isLogPage, MemoryEncoder } from "./memory-stream.ts";

/** One pass over the memory. `totalBytes`: the stream's length so far. Older guest processes omit it. */
export type Round = { round: number; remainingBytes: number; converged: boolean; totalBytes?: number };

export type OutgoingOptions = {
  machine: GuestMachine;
  /** Resolves when the reader has room for more. Rejects if the reader has gone. */
  send: (bytes: Buffer) => Promise<void>;
  onPass: (round: Round) => void;
  /** Called when the last memory and the end mark have been given to `send`. */
  onEnded: (ended: { totalBytes: number }) => void;
};

const CHUNK_BYTES = 256 * 1024;
/** If no more pages than this are left, they are sent in a few milliseconds, and a further pass is not worthwhile. */
const GOAL_PAGES = 256;
/** After this many passes over the memory, the guest is ready for the freeze however much is left to send. */
const ROUNDS_MAX = 30;
/**
 * A pass over the memory should leave much less to send than the pass before it. If it leaves more than this share,
 * further passes do not help.
 */
const SHRINK_RATIO = 0.9;
/**
 * Pause between two passes once little memory is left. Passes are still needed, so that little has to be sent after
 * the freeze. Without the pause they would take too much of the guest's processor time.
 */
const CONVERGED_PAUSE_MS = 50;
/** This many pages are hashed at a time, which takes about a millisecond. */
const SETTLE_PAGES = 256;

export class OutgoingMigration {
  readonly #options: OutgoingOptions;
  readonly #encoder: MemoryEncoder;
  #round = 0;
  #remainingPages = Number.POSITIVE_INFINITY;
  #frozen = false;
  #cancelled = false;
  #work: Promise<void> = Promise.resolve();
  /** Resolves when the last memory of the stopped guest has been sent. */
  #finishing: Promise<void> = Promise.resolve();
  #unpause: (() => void) | undefined;

  constructor(options: OutgoingOptions) {
    this.#options = options;
    this.#encoder = new MemoryEncoder(options.machine.memory, { chunkBytes: CHUNK_BYTES });
    // The receiver has nothing yet, so the first pass checks every page.
    const { memory, pages } = options.machine;
    memory.fill(1, DIRTY_LOG, DIRTY_LOG + pages);
  }

  get frozen(): boolean {
    return this.#frozen;
  }

  /** Makes passes until `freeze` or `cancel`. Rejects if the reader has gone. */
  run(): Promise<void> {
    this.#work = this.#passes();
    return this.#work;
  }

  /** Call this when the guest is stopped: ends the current pass, then sends the rest of the memory and the end mark. */
  finish(): Promise<void> {
    this.#frozen = true;
    this.#unpause?.();
    this.#finishing = this.#finish();
    return this.#finishing;
  }

  /**
   * Call this after `finish`, if the guest runs on here. Resolves when the rest of the memory has been sent; `run`
   * may then be called again.
   */
  async thaw(): Promise<void> {
    await this.#finishing;
    this.#frozen = false;
  }

  cancel(): void {
    this.#cancelled = true;
    this.#unpause?.();
  }

  async #finish(): Promise<void> {
    await this.#work;
    if (this.#cancelled) return;
    this.#work = this.#tail();
    await this.#work;
  }

  async #passes(): Promise<void> {
    while (!this.#frozen && !this.#cancelled) {
      await this.#pass();
      if (this.#frozen || this.#cancelled) return;
      const converged = this.#judge();
      if (converged) await this.#pause();
    }
  }

  async #pass(): Promise<void> {
    const encoder = this.#encoder;
    for (const page of this.#dirtyPages()) {
      if (encoder.isFull) {
        // The page's mark in the dirty log was cleared already, but the page is not sent yet. Set the mark again
        // while this waits, in case the pass ends here.
        this.#log(page, 1);
        encoder.settle(SETTLE_PAGES);
        await this.#send();
        if (this.#frozen || this.#cancelled) return;
        this.#log(page, 0);
      }
      encoder.page(page);
    }
    while (!encoder.settle(SETTLE_PAGES)) {
      await nextTurn();
      if (this.#frozen || this.#cancelled) return;
    }
    encoder.round(++this.#round);
    await this.#send();
  }

  async #tail(): Promise<void> {
    const encoder = this.#encoder;
    const parts: Buffer[] = [];
    for (const page of this.#dirtyPages()) {
      if (encoder.isFull) parts.push(encoder.take());
      encoder.page(page);
    }
    encoder.end();
    parts.push(encoder.take());
    const { totalBytes } = encoder;
    for (const part of parts) await this.#options.send(part);
    this.#options.onEnded({ totalBytes });
  }

  async #send(): Promise<void> {
    await this.#options.send(this.#encoder.take());
    // Let the guest run, even if the reader takes everything at once.
    await nextTurn();
  }

  /** Yields each page that may have changed, and clears its mark in the dirty log first. */
  *#dirtyPages(): Generator<number> {
    const { memory, pages } = this.#options.machine;
    for (let page = 0; page < ALWAYS_DIRTY_BYTES / PAGE_BYTES; page++) {
      this.#log(page, 0);
      yield page;
    }
    let from = DIRTY_LOG;
    for (;;) {
      const at = memory.indexOf(1, from);
      if (at < 0 || at >= DIRTY_LOG + pages) return;
      const page = at - DIRTY_LOG;
      from = at + 1;
      this.#log(page, 0);
      if (!isLogPage(page, pages)) yield page;
    }
  }

  #log(page: number, value: number): void {
    this.#options.machine.memory[DIRTY_LOG + page] = value;
  }

  #judge(): boolean {
    const before = this.#remainingPages;
    const { memory, pages } = this.#options.machine;
    let remaining = 0;
    for (const byte of memory.subarray(DIRTY_LOG, DIRTY_LOG + pages)) remaining += byte;
    this.#remainingPages = remaining;
    const stuck = this.#round > 2 && remaining > before * SHRINK_RATIO;
    const converged = remaining <= GOAL_PAGES || stuck || this.#round >= ROUNDS_MAX;
    const { totalBytes } = this.#encoder;
    this.#options.onPass({
      round: this.#round,
      remainingBytes: remaining * PAGE_BYTES,
      converged,
      totalBytes,
    });
    return converged;
  }

  async #pause(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, CONVERGED_PAUSE_MS);
    this.#unpause = resolve;
    await promise;
    this.#unpause = undefined;
    clearTimeout(timer);
  }
}
