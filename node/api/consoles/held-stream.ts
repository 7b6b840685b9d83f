/**
 * A byte stream that a caller on another host reads and writes by offset. So a call that is repeated after a lost
 * connection neither loses nor doubles a byte, and a slow reader slows the source down.
 */

import type { Readable, Writable } from "node:stream";
import { untilAborted } from "../../../storage/queues.ts";

const HELD_BYTES_MAX = 64 << 10;

export class HeldStream {
  readonly #output: Readable;
  readonly #input: Writable | undefined;
  readonly #readToEnd = Promise.withResolvers<void>();
  #changed = Promise.withResolvers<void>();
  /** The bytes that the reader has not confirmed, and the offset of the first. */
  #held = Buffer.alloc(0);
  #heldFrom = 0;
  #writtenBytes = 0;
  #hasEnded = false;

  constructor(output: Readable, input?: Writable) {
    this.#output = output;
    this.#input = input;
    // Ignore errors: the stream ends with them.
    for (const stream of [output, input]) stream?.on("error", () => undefined);
    output.on("data", (bytes: Buffer) => {
      this.#held = Buffer.concat([this.#held, bytes]);
      if (this.#held.length >= HELD_BYTES_MAX) output.pause();
      this.#wake();
    });
    output.once("close", () => {
      this.#hasEnded = true;
      this.#wake();
    });
  }

  /** Resolves when the reader has got every byte. */
  get readToEnd(): Promise<void> {
    return this.#readToEnd.promise;
  }

  /** Returns undefined at the end of the stream. */
  async read(offset: number, signal: AbortSignal): Promise<Buffer | undefined> {
    const confirmed = Math.min(Math.max(0, offset - this.#heldFrom), this.#held.length);
    this.#held = this.#held.subarray(confirmed);
    this.#heldFrom += confirmed;
    if (this.#held.length < HELD_BYTES_MAX) this.#output.resume();
    while (this.#held.length === 0 && !this.#hasEnded) await untilAborted(this.#changed.promise, signal);
    if (this.#held.length > 0) return this.#held.subarray(0, HELD_BYTES_MAX);
    this.#readToEnd.resolve();
    return undefined;
  }

  /** Without `bytes`, ends the input. Resolves when the bytes are written, or cannot be. */
  async write(offset: number, bytes: Buffer | undefined): Promise<void> {
    const input = this.#input;
    if (input === undefined || offset !== this.#writtenBytes) return;
    if (bytes === undefined) return void input.end();
    this.#writtenBytes += bytes.length;
    await new Promise((resolve) => input.write(bytes, resolve));
  }

  #wake(): void {
    this.#changed.resolve();
    this.#changed = Promise.withResolvers();
  }
}
