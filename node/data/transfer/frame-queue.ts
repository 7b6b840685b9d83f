/** Sends frames in order and within a rate limit, while the next ones are being compressed. */

import type { Frame } from "../../../protocol/wire.ts";
import { recycle } from "../../../storage/blocks/bulk-buffers.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { sizeOf } from "../../transport/framing.ts";
import type { Channel } from "../../transport/network.ts";
import type { RateLimiter } from "./rate-limiter.ts";

export type QueueOptions = { limiter: Pick<RateLimiter, "take">; aheadMax(): number; signal?: AbortSignal };

export class FrameQueue {
  sentBytes = 0;
  readonly #channel: Channel;
  readonly #options: QueueOptions;
  readonly #sends: Promise<void>[] = [];
  #last = Promise.resolve();

  constructor(channel: Channel, options: QueueOptions) {
    this.#channel = channel;
    this.#options = options;
  }

  /**
   * Resolves when the next frame may be made. Rejects if a frame has failed; no later one is sent then. `done` is called
   * in any case, when the queue no longer needs this frame.
   */
  async add(making: Frame | Promise<Frame>, done?: () => void): Promise<void> {
    const made = Promise.allSettled([this.#last, making]);
    const last = this.#last;
    this.#last = made.then(() => last.then(async () => this.#send(await making))).finally(done);
    this.#last.catch(() => undefined);
    this.#sends.push(this.#last);
    while (this.#sends.length > this.#options.aheadMax()) await this.#sends.shift();
  }

  /** Resolves when all frames are sent. */
  drained(): Promise<void> {
    return this.#last;
  }

  async #send(frame: Frame): Promise<void> {
    const { limiter, signal } = this.#options;
    const bytes = sizeOf(frame);
    await untilAborted(Promise.resolve(limiter.take(bytes)), signal);
    await this.#channel.send(frame, signal);
    this.sentBytes += bytes;
    frame.forEach(recycle);
  }
}
