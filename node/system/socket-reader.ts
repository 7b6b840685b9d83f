/** Reads a unix socket into given buffers. For a long read, the kernel gathers the peer's writes on a thread. */

import { closeSync } from "node:fs";
import type { Socket } from "node:net";
import { constants } from "node:os";
import { descriptorCalls, descriptorOf } from "./descriptors.ts";
import { onPool, optionCalls, systemCalls } from "./libc.ts";
import { ReadinessWatch } from "./readiness.ts";

const [SOL_SOCKET, SO_RCVTIMEO, F_SETFL] = [1, 20, 4];
const [MSG_DONTWAIT, MSG_WAITALL, SHUT_RDWR] = [0x40, 0x100, 2];

const calls = systemCalls((libc, koffi) => ({
  receive: libc.func("intptr_t recv(int fd, void *into, size_t bytes, int flags)"),
  shutdown: libc.func("int shutdown(int fd, int how)"),
  wouldBlock: (): boolean => koffi.errno() === constants.errno.EAGAIN,
}));

export type Reader = Pick<SocketReader, "read" | "close">;

/** Returns a `SocketReader`; or, if the C library cannot be called, a slower reader that never gathers. */
export function readerOf(socket: Socket): Reader {
  return calls() === undefined ? plainReaderOf(socket) : new SocketReader(socket);
}

export function plainReaderOf(socket: Socket): Reader {
  const chunks = socket.on("error", () => {}).iterator({ destroyOnReturn: false });
  let rest: Buffer = Buffer.alloc(0);
  return {
    read: async (room) => {
      if (rest.length === 0) rest = (await chunks.next().catch(() => undefined))?.value ?? rest;
      const length = rest.copy(room);
      rest = rest.subarray(length);
      return length;
    },
    close: () => void socket.destroy(),
  };
}

export class SocketReader {
  readonly #fd: number;
  readonly #watch: ReadinessWatch;
  #gathering: Promise<unknown> | undefined;
  #isClosed = false;

  /** Takes the connection out of `socket`, which must not have read anything. */
  constructor(socket: Socket) {
    this.#fd = descriptorCalls()!.duplicate(descriptorOf(socket));
    socket.destroy();
    this.#watch = new ReadinessWatch(this.#fd);
    optionCalls()!.control(this.#fd, F_SETFL, 0);
  }

  /**
   * Waits for bytes, and returns their number; 0 at the end, after an error, and after `close`. With `gatherMs`, which must
   * be below 1000, waits that long for `room` to fill. One read may be under way.
   */
  async read(room: Uint8Array, { gatherMs }: { gatherMs: number }): Promise<number> {
    const { receive, wouldBlock } = calls()!;
    if (gatherMs > 0 && !this.#isClosed) {
      const timeout = BigInt64Array.of(0n, BigInt(1000 * gatherMs));
      optionCalls()!.set(this.#fd, SOL_SOCKET, SO_RCVTIMEO, timeout, timeout.byteLength);
      const gathering = onPool(receive, this.#fd, room, room.length, MSG_WAITALL);
      this.#gathering = gathering;
      const length = await gathering;
      if (length >= 0) return length;
    }
    while (!this.#isClosed) {
      const length = Number(receive(this.#fd, room, room.length, MSG_DONTWAIT));
      if (length >= 0 || !wouldBlock()) return Math.max(0, length);
      await this.#watch.until("readable");
    }
    return 0;
  }

  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#watch.close();
    calls()!.shutdown(this.#fd, SHUT_RDWR);
    void Promise.allSettled([this.#gathering]).then(() => closeSync(this.#fd));
  }
}
