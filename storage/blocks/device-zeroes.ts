/**
 * Zeroes ranges of a device that cannot punch holes, such as a thin volume. Each written zero would take space in its
 * pool. So the range is read first, and only blocks with data are overwritten.
 */

import { closeSync, constants, openSync } from "node:fs";
import { quietly } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { alignedBuffer } from "../files/aligned-buffer.ts";
import { writeFully } from "../files/byte-file.ts";
import { linuxCalls } from "../files/linux.ts";
import { onBulkThread, readFullyLater } from "./bulk-reader.ts";
import { zeroParts } from "./zero-parts.ts";

const BLKDISCARD = 0x1277;
const PIECE_BYTES = 1 << 20;
const ZEROES = new Uint8Array(PIECE_BYTES);

type Range = { offset: number; length: number };

export class DeviceZeroes {
  readonly #fd: number;
  readonly #mayDiscard: boolean;
  /** Reads bypass the page cache, which may be outdated after QEMU's direct writes. Undefined if they cannot. */
  readonly #directFd: number | undefined;
  readonly #spareBuffers: Uint8Array[] = [];

  /** `mayDiscard`: a discard frees space, and what the device reads afterwards never changes. */
  constructor(fd: number, { mayDiscard }: { mayDiscard: boolean }) {
    this.#fd = fd;
    this.#mayDiscard = mayDiscard;
    // Without this descriptor, all zeroes are written.
    this.#directFd = quietly(() => openSync(`/proc/self/fd/${fd}`, constants.O_RDONLY | constants.O_DIRECT));
  }

  async zero(offset: number, length: number): Promise<void> {
    const stop = offset + length;
    const start = Math.min(Math.ceil(offset / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES, stop);
    const end = Math.max(Math.floor(stop / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES, start);
    // A discard frees only whole chunks of the pool, and may fail. The reads below find what it has left.
    if (this.#mayDiscard && end > start) await this.#discard({ offset: start, length: end - start });
    this.#write({ offset, length: start - offset });
    this.#write({ offset: end, length: stop - end });
    for (let at = start; at < end; at += PIECE_BYTES)
      for (const part of await this.#partsWithData({ offset: at, length: Math.min(PIECE_BYTES, end - at) }))
        this.#write(part);
  }

  /** No `zero` may be in flight. */
  close(): void {
    if (this.#directFd !== undefined) closeSync(this.#directFd);
  }

  async #partsWithData({ offset, length }: Range): Promise<Range[]> {
    if (this.#directFd === undefined) return [{ offset, length }];
    const buffer = this.#spareBuffers.pop() ?? alignedBuffer(PIECE_BYTES);
    try {
      await readFullyLater(this.#directFd, offset, buffer.subarray(0, length));
      return zeroParts(buffer.subarray(0, length))
        .filter(({ isZero }) => !isZero)
        .map(({ from, to }) => ({ offset: offset + from, length: to - from }));
    } catch {
      // An unreadable sector is not known to be zero, and a write may mend it.
      return [{ offset, length }];
    } finally {
      if (this.#spareBuffers.length === 0) this.#spareBuffers.push(buffer);
    }
  }

  async #discard({ offset, length }: Range): Promise<void> {
    const range = Buffer.from(BigUint64Array.of(BigInt(offset), BigInt(length)).buffer);
    await onBulkThread(async () => linuxCalls()?.ioctlLater(this.#fd, BLKDISCARD, range));
  }

  #write({ offset, length }: Range): void {
    if (length > 0) writeFully(this.#fd, offset, ZEROES.subarray(0, length));
  }
}
