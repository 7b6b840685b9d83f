/** Receives a VM's memory stream, in which frames wrap the hypervisor's own bytes: see stream-frames.ts. */

import { badStream } from "./errors.ts";
import type { IncomingMemory } from "./hypervisor.ts";
import { FrameReader } from "./stream-frames.ts";

/** Builds the VM from the hypervisor's own stream. Its rejections contain the hypervisor's error text. */
export type StreamTaker = {
  /**
   * Gives data to the hypervisor. Resolves when the hypervisor has taken the data, so that a slow hypervisor slows
   * down the sender.
   */
  pass(data: Uint8Array): Promise<void>;
  /** Drops what was received so far, because the source has begun another stream. */
  again(): Promise<void>;
  /** Called at the end of a complete stream. Resolves when the VM is complete and can be resumed. */
  finish(): Promise<void>;
  /** Ends the partly received VM. Idempotent. */
  discard(): Promise<void>;
  /** Calls `listener` when the VM that is being received has ended: see `IncomingMemory`. */
  onLoss?(listener: () => void): void;
  isLost?(): boolean;
};

export class FramedIncomingMemory implements IncomingMemory {
  readonly #taker: StreamTaker;
  readonly #frames = new FrameReader();
  #takenBytes = 0;
  #isWhole = false;
  /** Counts the hypervisor's streams that were followed by another one. */
  #droppedStreams = 0;
  #failure: Error | undefined;
  /** Set while the hypervisor completes the VM after the end of its stream. Never rejects. */
  #finishing: Promise<void> | undefined;
  #changed = Promise.withResolvers<void>();

  constructor(taker: StreamTaker) {
    this.#taker = taker;
  }

  /** Takes the next bytes of the stream. Rejects all bytes after a failure, whose reason `loaded` reports. */
  async write(data: Uint8Array): Promise<void> {
    if (this.#failure !== undefined) throw this.#failure;
    try {
      for (const part of this.#frames.push(data)) {
        if (part.type === "data") await this.#pass(part.data);
        else if (part.type === "again") await this.#again();
        else this.#isWhole = true;
      }
    } catch (error) {
      await this.#fail(error as Error);
    }
    this.#takenBytes += data.length;
    this.#changed.resolve();
    this.#changed = Promise.withResolvers();
  }

  async loaded(memoryBytes: number): Promise<void> {
    const droppedBefore = this.#droppedStreams;
    while (this.#failure === undefined && this.#takenBytes < memoryBytes) await this.#changed.promise;
    if (this.#failure === undefined && this.#takenBytes > memoryBytes) {
      const error = badStream("the memory stream is longer than announced");
      // The source has undone this freeze, and the next stream came in one write with the end of this one. Keep the VM.
      if (this.#droppedStreams > droppedBefore) throw error;
      await this.#fail(error);
    }
    if (this.#failure === undefined && !this.#isWhole)
      await this.#fail(badStream("the memory stream ends before it is complete"));
    if (this.#failure !== undefined) throw this.#failure;
    this.#finishing = this.#finish();
    await this.#finishing;
    if (this.#failure !== undefined) throw this.#failure;
  }

  async discard(): Promise<void> {
    this.#failure ??= badStream("the memory stream was discarded");
    this.#changed.resolve();
    await this.#taker.discard();
  }

  onLoss(listener: () => void): void {
    this.#taker.onLoss?.(listener);
  }

  isLost(): boolean {
    return this.#taker.isLost?.() ?? false;
  }

  async #pass(data: Uint8Array): Promise<void> {
    if (this.#isWhole) throw badStream("more data follows the end of the memory stream");
    await this.#taker.pass(data);
  }

  async #finish(): Promise<void> {
    try {
      await this.#taker.finish();
    } catch (error) {
      await this.#fail(error as Error);
    }
  }

  /**
   * Drops what was received, because another stream begins. Waits for a `finish` in progress: interrupting it would
   * count as a failure and end the next attempt too.
   */
  async #again(): Promise<void> {
    await this.#finishing;
    if (this.#failure !== undefined) throw this.#failure;
    this.#isWhole = false;
    this.#droppedStreams += 1;
    await this.#taker.again();
  }

  /** Ends the partly received VM: an incomplete state is useless and must not be resumed. */
  async #fail(error: Error): Promise<void> {
    if (this.#failure !== undefined) return;
    this.#failure = error;
    await this.#taker.discard();
  }
}
