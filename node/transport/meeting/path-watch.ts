/**
 * Notices within seconds that a connection through a NAT router or a relay has broken. A router that forgets a
 * connection or gets a new address tells neither end, and the kernel would repeat its packets for a quarter of an hour.
 * The watch sends nothing: it reads how often in a row the kernel has retransmitted.
 */

import type { Socket } from "node:net";
import { tcpInfo } from "../socket-options.ts";

const POLL_EVERY_MS = 400;

export type Watched = {
  /** TCP timeouts in a row that mean a stall. With a round trip of 40 ms, 3 take 1.7 s; with back-off, 4 take 3.6 s. */
  timeoutsMax: number;
  /** Called again and again while the stall lasts. */
  onStalled(): void;
};

export class PathWatch {
  readonly #watched = new Map<Socket, Watched>();
  #timer: NodeJS.Timeout | undefined;

  /** Watches the socket until it closes. */
  watch(socket: Socket, watched: Watched): void {
    this.#watched.set(socket, watched);
    this.#timer ??= setTimeout(() => this.#poll(), POLL_EVERY_MS).unref();
  }

  #poll(): void {
    for (const [socket, { timeoutsMax, onStalled }] of [...this.#watched]) {
      const info = socket.destroyed ? undefined : tcpInfo(socket);
      if (info === undefined) this.#watched.delete(socket);
      else if (info.timeouts >= timeoutsMax) onStalled();
    }
    if (this.#watched.size > 0) this.#timer?.refresh();
    else this.#timer = undefined;
  }
}
