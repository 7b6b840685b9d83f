/**
 * Zeroes ranges of a device that cannot punch holes, such as a thin volume. Each written zero would take space in its
 * pool. So the range is read first, and only blocks with data are overwritten.
 */

import { close, constants, openSync } from "node:fs";
import { promisify } from "node:util";
import { quietly } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { alignedBuffer } from "../files/aligned-buffer.ts";
import { linuxCalls } from "../files/linux.ts";
import { type OpenFile, readFullyLater } from "./bulk-reader.ts";
import { zeroParts } from "./zero-parts.ts";

const BLKDISCARD = 0x1277;
const PIECE_BYTES = 1 << 20;
const ZEROES = new Uint8Array(PIECE_BYTES);

type Range = { offset: number; length: number };
type Device = OpenFile & { write(offset: number, data: Uint8Array): Promise<void> };

export class DeviceZeroes {
  readonly #device: Device;
  readonly #mayDiscard: boolean;
  /** Reads bypass the page cache, which may be outdated after QEMU's direct writes. Undefined if they cannot. */
  readonly #directFd: number | undefined;
  readonly #spareBuffers: Uint8Array[] = [];

  /** `mayDiscard`: a discard frees space, and what the device reads afterwards never changes. */
  constructor(device: Device, { mayDiscard }: { mayDiscard: boolean }) {
    this.#device = device;
    this.#mayDiscard = mayDiscard;
    // Without this descriptor, all zeroes are written.
    this.#directFd = quietly(() =>
      openSync(`/proc/self/fd/${device.fd}`, constants.O_RDONLY | constants.O_DIRECT),
    );
  }

  async zero(offset: number, length: number): Promise<void> {
    const stop = offset + length;
    const start = Math.min(Math.ceil(offset / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES, stop);
    const end = Math.max(Math.floor(stop / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES, start);
    // A discard frees only whole chunks of the pool, and may fail. The reads below find what it has left.
    if (this.#mayDiscard && end > start) await this.#discard({ offset: start, length: end - start });
    await this.#write({ offset, length: start - offset });
    await this.#write({ offset: end, length: stop - end });
    for (let at = start; at < end; at += PIECE_BYTES)
      for (const part of await this.#partsWithData({ offset: at, length: Math.min(PIECE_BYTES, end - at) }))
        await this.#write(part);
  }

  /** No `zero` may be in flight. */
  async close(): Promise<void> {
    const fd = this.#directFd;
    if (fd !== undefined) await this.#device.threads.run(() => promisify(close)(fd));
  }

  async #partsWithData({ offset, length }: Range): Promise<Range[]> {
    if (this.#directFd === undefined) return [{ offset, length }];
    const buffer = this.#spareBuffers.pop() ?? alignedBuffer(PIECE_BYTES);
    try {
      await readFullyLater(
        { fd: this.#directFd, threads: this.#device.threads },
        offset,
        buffer.subarray(0, length),
        "bulk",
      );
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
    const { fd, threads } = this.#device;
    await threads.bulk(async () => linuxCalls()?.ioctlLater(fd, BLKDISCARD, range));
  }

  async #write({ offset, length }: Range): Promise<void> {
    if (length > 0) await this.#device.write(offset, ZEROES.subarray(0, length));
  }
}
