/**
 * The queue of messages that a session sends on its main channel, one at a time. They keep their order, except that
 * some overtake others: see `Precedence`. Each message is built while the one before it is sent. So blocks are read
 * late, the link does not wait for their compression, and only two messages are in memory.
 * A fast link takes messages faster than one thread reads and compresses them, so `aheadMax` may allow more.
 */

import { recycle } from "../../../storage/blocks/bulk-buffers.ts";
import type { Channel } from "../../transport/network.ts";
import type { RateLimiter } from "./rate-limiter.ts";

type Frames = readonly (Uint8Array | readonly Uint8Array[])[];
export type OutboxItem = () => Frames | Promise<Frames>;

/**
 * `urgent`: goes before all others, because a guest waits for it. `question`: overtakes the bulk at the end of the
 * queue, so that its answer comes while the bulk is sent. `bulk`: blocks that no guest waits for. `ordered`: overtakes
 * nothing, and only urgent messages overtake it.
 */
export type Precedence = "urgent" | "question" | "bulk" | "ordered";

type OutboxOptions = {
  onError: (error: unknown) => void;
  limiter?: RateLimiter | undefined;
  aheadMax?: (() => number) | undefined;
};

export class Outbox {
  readonly #channel: Channel;
  readonly #urgent: OutboxItem[] = [];
  readonly #others: { item: OutboxItem; isBulk: boolean }[] = [];
  readonly #onError: (error: unknown) => void;
  readonly #limiter: RateLimiter | undefined;
  readonly #aheadMax: () => number;
  /** The next messages that are not urgent, built ahead of their turn. */
  readonly #ahead: Promise<Frames>[] = [];
  #pumping = false;
  #closed = false;
  #idle: (() => void)[] = [];
  /** Wakes the sender. Called when an urgent message has come, or when the outbox is closed. */
  #wake: (() => void) | undefined;

  constructor(channel: Channel, { onError, limiter, aheadMax = () => 1 }: OutboxOptions) {
    this.#channel = channel;
    this.#onError = onError;
    this.#limiter = limiter;
    this.#aheadMax = aheadMax;
  }

  push(item: OutboxItem, precedence: Precedence = "ordered"): void {
    if (this.#closed) return;
    if (precedence === "urgent") {
      this.#urgent.push(item);
      this.#wake?.();
    } else {
      const place =
        precedence === "question" ? this.#others.findLastIndex(({ isBulk }) => !isBulk) + 1 : undefined;
      this.#others.splice(place ?? this.#others.length, 0, { item, isBulk: precedence === "bulk" });
    }
    if (!this.#pumping) void this.#pump();
  }

  /** Resolves when the queue is empty or the outbox is closed. */
  async drained(): Promise<void> {
    if (!this.#pumping) return;
    await new Promise<void>((resolve) => this.#idle.push(resolve));
  }

  /** Drops the messages that were not sent. */
  close(): void {
    this.#closed = true;
    this.#urgent.length = 0;
    this.#others.length = 0;
    this.#ahead.length = 0;
    this.#wake?.();
  }

  async #pump(): Promise<void> {
    this.#pumping = true;
    try {
      while (this.#hasNext()) {
        await this.#sendUrgent();
        const next = this.#next();
        if (next === undefined) continue;
        const frames = await next;
        this.#buildAhead();
        const wait = this.#limiter?.take(lengthOfAll(frames));
        if (wait !== undefined) await this.#sendUrgentUntil(wait);
        await this.#send(frames);
      }
    } catch (error) {
      if (!this.#closed) this.#onError(error);
      this.close();
    } finally {
      this.#pumping = false;
      for (const resolve of this.#idle.splice(0)) resolve();
    }
  }

  async #send(frames: Frames): Promise<void> {
    for (const frame of frames) await this.#channel.send(frame);
    frames.flat().forEach(recycle);
  }

  #hasNext(): boolean {
    return this.#urgent.length > 0 || this.#ahead.length > 0 || this.#others.length > 0;
  }

  #next(): Frames | Promise<Frames> | undefined {
    return this.#ahead.shift() ?? this.#others.shift()?.item();
  }

  /**
   * Sends the urgent messages. They do not wait for the operator's limit, because a guest waits for them. But they
   * count, so the others have to wait for longer.
   */
  async #sendUrgent(): Promise<void> {
    for (let item = this.#urgent.shift(); item !== undefined; item = this.#urgent.shift()) {
      const frames = await item();
      this.#buildAhead();
      void this.#limiter?.take(lengthOfAll(frames));
      await this.#send(frames);
    }
  }

  /** Waits until `wait` has resolved, and sends the urgent messages that come meanwhile. */
  async #sendUrgentUntil(wait: Promise<void>): Promise<void> {
    let isOver = false;
    const over = wait.then(() => {
      isOver = true;
    });
    while (!isOver && !this.#closed) {
      await this.#sendUrgent();
      if (this.#urgent.length > 0) continue;
      const urgentCame = new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
      await Promise.race([over, urgentCame]);
    }
  }

  #buildAhead(): void {
    const aheadMax = this.#others.length === 0 ? 0 : this.#aheadMax();
    while (this.#ahead.length < aheadMax) {
      const item = this.#others.shift()?.item;
      if (item === undefined) return;
      const built = (async () => item())();
      // This line only avoids an unhandled rejection. `#pump` handles the error when the message's turn comes, unless
      // the outbox is closed by then.
      built.catch(() => undefined);
      this.#ahead.push(built);
    }
  }
}

function lengthOfAll(frames: Frames): number {
  return frames.reduce((sum, frame) => sum + lengthOf(frame), 0);
}

export function lengthOf(frame: Uint8Array | readonly Uint8Array[]): number {
  return frame instanceof Uint8Array ? frame.length : frame.reduce((sum, part) => sum + part.length, 0);
}
