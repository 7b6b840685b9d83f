/**
 * The memory stream of a VM with qcow2 images. Two things differ from raw disks:
 *
 * - QEMU writes to the images after it has stopped the guest, when it closes them. So the disks may be fenced only
 *   after `closed`.
 * - The destination's QEMU may open the images as soon as it has the last byte. So the last frame is held back until
 *   `ended` is called, when the destination has the blocks that QEMU reads first.
 */

import type { OutgoingMemory, PauseLimit } from "../../../../hypervisors/hypervisor.ts";
import type { ExtentFinder } from "../../../../hypervisors/memory-extents.ts";
import { frameHead } from "../../../../hypervisors/stream-frames.ts";

const WHOLE = frameHead("whole");
const AGAIN = frameHead("again");

export class HeldTail implements OutgoingMemory {
  readonly stream: AsyncIterable<Uint8Array>;
  readonly extents?: ExtentFinder;
  readonly #memory: OutgoingMemory;
  #released = Promise.withResolvers<undefined>();
  /** Total length of the held frames that were dropped because the memory stream started over. */
  #droppedBytes = 0;

  /** `memory` yields one frame at a time: see stream-frames.ts. */
  constructor(memory: OutgoingMemory) {
    this.#memory = memory;
    this.stream = this.#read();
    if (memory.extents !== undefined) this.extents = memory.extents;
  }

  onPass(listener: Parameters<OutgoingMemory["onPass"]>[0]): void {
    this.#memory.onPass(listener);
  }

  get switchMs(): number | undefined {
    return this.#memory.switchMs;
  }

  get sendsChanges(): boolean | undefined {
    return this.#memory.sendsChanges;
  }

  keepTo(limit: PauseLimit): void {
    this.#memory.keepTo?.(limit);
  }

  freeze(): Promise<void> {
    return this.#memory.freeze();
  }

  isStopped(): boolean {
    return this.#memory.isStopped?.() ?? false;
  }

  isPaused(): boolean {
    return this.#memory.isPaused?.() ?? false;
  }

  stoppedForMs(): number {
    return this.#memory.stoppedForMs?.() ?? 0;
  }

  /** Call this after `freeze`. Resolves when QEMU has closed the images and writes no more. */
  async closed(): Promise<void> {
    await this.#memory.ended();
  }

  async ended(): Promise<number> {
    this.#released.resolve(undefined);
    return (await this.#memory.ended()) - this.#droppedBytes;
  }

  thaw(): Promise<void> {
    this.#released = Promise.withResolvers();
    return this.#memory.thaw();
  }

  cancel(options?: { mayRun: boolean }): Promise<void> {
    return this.#memory.cancel(options);
  }

  async *#read(): AsyncGenerator<Uint8Array> {
    const frames = this.#memory.stream[Symbol.asyncIterator]();
    let held: Uint8Array[] = [];
    for (let next = await frames.next(); next.done !== true; ) {
      const frame = next.value;
      if (AGAIN.equals(frame)) {
        for (const { length } of held.splice(0)) this.#droppedBytes += length;
        yield frame;
      } else if (WHOLE.equals(frame)) held.push(frame);
      else {
        yield* held;
        held = [frame];
      }
      const coming = frames.next();
      if (WHOLE.equals(frame) && (await Promise.race([this.#released.promise, coming])) === undefined)
        yield* held.splice(0);
      next = await coming;
    }
  }
}
