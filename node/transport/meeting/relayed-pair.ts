/** Copies bytes between two sockets, in both directions. An orderly end is passed on as such, a failure as a reset. */

import type { Socket } from "node:net";
import type { RelayMeter } from "./relay-meter.ts";
import { renewed, reset } from "./sockets.ts";

export type PairOptions = {
  /** Buffer size per direction. Reading resumes when the buffer has been written to the other socket. */
  bufferBytes: number;
  meter: RelayMeter;
  /** The part of the monthly quota that this pair may not use. */
  keptBytes: number;
  /** Called when the rest is used up. */
  onUsedUp(): void;
};

export class RelayedPair {
  readonly sockets: readonly [Socket, Socket];
  /** Resolves when both sockets are closed. */
  readonly closed: Promise<unknown>;
  readonly #options: PairOptions;

  /** Takes over both sockets, which must have no unread bytes. Throws if one has ended. */
  constructor(one: Socket, other: Socket, options: PairOptions) {
    this.#options = options;
    if (one.destroyed || other.destroyed)
      throw new Error("the connection was closed while it was being set up through a relay");
    this.sockets = [this.#reading(one, 0), this.#reading(other, 1)];
    this.closed = Promise.all(this.sockets.map((socket) => new Promise((end) => socket.once("close", end))));
  }

  /** Sends `first` to both hosts, and begins to copy. */
  start(first: Uint8Array): void {
    for (const [index, from] of this.sockets.entries()) {
      const to = this.sockets[1 - index]!;
      from.once("end", () => to.end());
      from.once("close", (hasFailed) => {
        if (hasFailed) reset(to);
      });
      from.write(first);
      from.resume();
    }
  }

  get isUsedUp(): boolean {
    return this.#options.meter.isUsedUp(this.#options.keptBytes);
  }

  cut(): void {
    for (const socket of this.sockets) reset(socket);
  }

  /** Reuses one buffer, because `pipe` allocates one for each read, which costs more than the copying. */
  #reading(socket: Socket, index: 0 | 1): Socket {
    const buffer = Buffer.allocUnsafeSlow(this.#options.bufferBytes);
    const callback = (size: number): boolean => this.#pass(index, buffer.subarray(0, size));
    return renewed(socket, { allowHalfOpen: true, onread: { buffer, callback } });
  }

  /** Forwards bytes to the other socket. Returns false if reading must pause; it is then resumed later. */
  #pass(index: 0 | 1, bytes: Buffer): boolean {
    const { meter, onUsedUp } = this.#options;
    const [from, to] = [this.sockets[index], this.sockets[1 - index]!];
    const waitMs = meter.spend(bytes.length);
    const resumeAtMs = performance.now() + waitMs;
    let isPaused = false;
    to.write(bytes, (error) => {
      if (!isPaused || error) return;
      const leftMs = resumeAtMs - performance.now();
      if (leftMs > 0) setTimeout(() => from.resume(), leftMs).unref();
      else from.resume();
    });
    // The write callback cannot have run yet: Node calls it asynchronously, even if the write completed at once.
    isPaused = waitMs > 0 || to.writableLength > 0;
    if (this.isUsedUp) onUsedUp();
    return !isPaused;
  }
}
