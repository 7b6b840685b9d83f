/**
 * Reads bulk data from a TLS socket in large pieces.
 *
 * Node makes a new buffer for each TLS record of 16 KiB, and each would pass through Node's streams, libp2p and yamux. That
 * costs more than decrypting it. Here the records are written one after the other into a large buffer (a slab), and passed on
 * together. A slab is never written twice, so readers may keep views of it.
 *
 * Node's option for that (`onread`) can only be given to a new socket, which would keep a slab even while it is idle. So this
 * file sets the option's private fields when bulk data has begun to arrive. If it does not find them, "data" events are used.
 */

import type { TLSSocket } from "node:tls";
import { FRAME_BODY_SIZE_MAX } from "../../protocol/limits.ts";

const RECORD_BYTES = 16 << 10;
/** Room for the largest frame. A frame that lies in one slab need not be copied again. */
const SLAB_BYTES = FRAME_BODY_SIZE_MAX + 2 * RECORD_BYTES;
/** After this many full TLS records, reading switches to large buffers (slabs). */
const BULK_RECORDS = 16;

type Inside = Record<symbol, unknown> & { _handle?: { useUserBuffer?(buffer: Uint8Array): void } | null };

/**
 * Makes the socket decrypt into buffers from `room`. Calls `room` again after each `received`. Returns false if this
 * version of Node does not allow it.
 */
export function readInto(
  tls: TLSSocket,
  { room, received }: { room(): Uint8Array; received(length: number): void },
): boolean {
  const inside = tls as unknown as Inside;
  const [buffer, callback, next] = ["kBuffer", "kBufferCb", "kBufferGen"].map((name) =>
    Object.getOwnPropertySymbols(tls).find(({ description }) => description === name),
  );
  const handle = inside._handle;
  if (!buffer || !callback || !next || handle?.useUserBuffer === undefined) return false;
  const first = room();
  inside[buffer] = first;
  inside[callback] = received;
  inside[next] = room;
  handle.useUserBuffer(first);
  return true;
}

export class TlsReading {
  readonly #tls: TLSSocket;
  readonly #onData: (bytes: Uint8Array) => void;
  #fullRecords = 0;
  #slab: Buffer | undefined;
  /** Offsets in the slab: `#filled` is the end of the received data, `#passed` the end of the delivered data. */
  #filled = 0;
  #passed = 0;
  /** How much has arrived since the last short record. A short record ends each write of the peer. */
  #burstBytes = 0;
  /** The next burst is expected to be as long as the last one. */
  #roomWanted = RECORD_BYTES;
  #soon: NodeJS.Immediate | undefined;

  constructor(tls: TLSSocket, onData: (bytes: Uint8Array) => void) {
    this.#tls = tls;
    this.#onData = onData;
    tls.on("data", (bytes: Buffer) => {
      onData(bytes);
      if (bytes.length < RECORD_BYTES || ++this.#fullRecords !== BULK_RECORDS) return;
      // Defer the switch to slabs: Node must not be in the middle of a read.
      setImmediate(() => this.#useSlabs());
    });
  }

  /** Passes on what has arrived. Call this before reporting the end of the connection. */
  flush(): void {
    clearImmediate(this.#soon);
    this.#soon = undefined;
    if (this.#slab === undefined || this.#passed === this.#filled) return;
    const bytes = this.#slab.subarray(this.#passed, this.#filled);
    this.#passed = this.#filled;
    this.#onData(bytes);
  }

  #useSlabs(): void {
    const tls = this.#tls;
    if (tls.isPaused() || tls.readableLength > 0) {
      // The stream still has buffered data, which must be delivered first. Switch to slabs later.
      this.#fullRecords = 0;
      return;
    }
    readInto(tls, { room: () => this.#room(), received: (length) => this.#received(length) });
  }

  #received(length: number): void {
    this.#filled += length;
    this.#burstBytes += length;
    if (length === RECORD_BYTES) {
      this.#roomWanted = RECORD_BYTES;
      this.#soon ??= setImmediate(() => this.flush());
      return;
    }
    this.#roomWanted = this.#burstBytes + RECORD_BYTES;
    this.#burstBytes = 0;
    this.flush();
  }

  /** Returns where the next record is to be written. */
  #room(): Buffer {
    if (this.#slab === undefined || SLAB_BYTES - this.#filled < this.#roomWanted) {
      this.flush();
      this.#slab = Buffer.allocUnsafeSlow(SLAB_BYTES);
      this.#filled = 0;
      this.#passed = 0;
    }
    return this.#slab.subarray(this.#filled);
  }
}
