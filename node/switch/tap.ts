/** The switch's end of a tap. The daemon has made the tap, and has made it a port of the network's bridge. */

import { close } from "node:fs";
import { ioctl, read, type Watch, watchReadable, write } from "./calls.ts";
import { BODY_BYTES_MAX, HEAD_BYTES, RECORD, writeHead } from "./records.ts";

const TUNSETCARRIER = 0x400454e2;
const SLAB_BYTES = 1 << 20;
/** One turn of reading ends after this many bytes or frames, so that the other links get their turn. */
const TURN_BYTES = 128 << 10;
const TURN_FRAMES = 64;

/** All taps read into this buffer, one frame after the other. A new one is made when it is full. */
let slab = Buffer.allocUnsafeSlow(SLAB_BYTES);
let slabUsed = 0;

export type TapEvents = {
  /** Called with frames read from the bridge, each already encoded as a link record. */
  onRecords(records: readonly Buffer[]): void;
  /** Called when the tap has been deleted. */
  onLoss(): void;
};

export class Tap {
  readonly #fd: number;
  readonly #watch: Watch;
  #isClosed = false;

  constructor(fd: number, { onRecords, onLoss }: TapEvents) {
    this.#fd = fd;
    this.#watch = watchReadable(fd, (isBroken) => (isBroken ? onLoss() : onRecords(this.#read())));
  }

  /** Makes the bridge use this port. The kernel does so a moment later. */
  raiseCarrier(): void {
    ioctl(this.#fd, TUNSETCARRIER, Int32Array.of(1));
  }

  /** Gives a frame to the bridge. The kernel checks it, and drops one that is malformed. */
  write(frame: Buffer): void {
    if (!this.#isClosed) write(this.#fd, frame, frame.length);
  }

  /** Deletes the tap. The bridge then forgets the addresses behind it. */
  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#watch.close();
    // Close it in another thread: deleting an interface takes tens of milliseconds, and the other links must go on.
    close(this.#fd, () => undefined);
  }

  #read(): Buffer[] {
    const records: Buffer[] = [];
    for (let bytes = 0; bytes < TURN_BYTES && records.length < TURN_FRAMES; ) {
      if (slab.length - slabUsed < HEAD_BYTES + BODY_BYTES_MAX) {
        slab = Buffer.allocUnsafeSlow(SLAB_BYTES);
        slabUsed = 0;
      }
      const size = read(this.#fd, slab.subarray(slabUsed + HEAD_BYTES), BODY_BYTES_MAX);
      if (size <= 0) break;
      // Skip a truncated frame: the kernel returns its full size, even if it did not fit.
      if (size > BODY_BYTES_MAX) continue;
      writeHead(slab, slabUsed, { type: RECORD.frame, size });
      records.push(slab.subarray(slabUsed, slabUsed + HEAD_BYTES + size));
      slabUsed += HEAD_BYTES + size;
      bytes += size;
    }
    return records;
  }
}
