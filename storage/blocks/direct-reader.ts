/**
 * Reads a file or device with direct I/O. While another process writes to it that way, the host's page cache may keep
 * old pages (`files/page-cache.ts`).
 */

import { constants, type FileHandle, open } from "node:fs/promises";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";
import { StorageError, storageErrorOf } from "../errors.ts";
import { alignedBuffer, isAligned } from "../files/aligned-buffer.ts";
import { type DiskThreads, threadsOfOpen } from "../files/disk-threads.ts";

const PIECE_BYTES = 1 << 20;

export class DirectReader {
  readonly #file: FileHandle;
  readonly #mayBeShort: boolean;
  readonly #threads: DiskThreads;
  readonly #spareBuffers: Uint8Array[] = [];

  private constructor(file: FileHandle, mayBeShort: boolean) {
    this.#file = file;
    this.#threads = threadsOfOpen(file.fd);
    this.#mayBeShort = mayBeShort;
  }

  /** Rejects if direct I/O does not work there. `mayBeShort`: bytes beyond the end read as zero, as in a qcow2 disk. */
  static async open(path: string, { mayBeShort }: { mayBeShort: boolean }): Promise<DirectReader> {
    const reader = new DirectReader(await open(path, constants.O_RDONLY | constants.O_DIRECT), mayBeShort);
    try {
      // Some file systems accept the flag, and refuse the read.
      await reader.read(0, new Uint8Array(1));
      return reader;
    } catch (error) {
      await reader.close();
      throw error;
    }
  }

  /** Fills `target`. Neither it nor `offset` has to be aligned. */
  async read(offset: number, target: Uint8Array): Promise<void> {
    // Aligned blocks need no copy, unless the file ends within them.
    if (isAligned(offset, target) && (await this.#fill(offset, target)) === target.length) return;
    const buffer = this.#spareBuffers.pop() ?? alignedBuffer(PIECE_BYTES);
    for (let done = 0; done < target.length; ) {
      const skipped = (offset + done) % BLOCK_SIZE_BYTES;
      const end = Math.min(PIECE_BYTES, skipped + target.length - done);
      const blocks = buffer.subarray(0, blockCountOf(end) * BLOCK_SIZE_BYTES);
      const found = await this.#fill(offset + done - skipped, blocks);
      if (found < end && !this.#mayBeShort)
        throw new StorageError({ code: "STORAGE_IO", operation: "read", reason: "the file was truncated" });
      target.set(blocks.fill(0, found).subarray(skipped, end), done);
      done += end - skipped;
    }
    this.#spareBuffers.push(buffer);
  }

  close(): Promise<void> {
    return this.#file.close();
  }

  /** Returns how many bytes the file has of these whole blocks. */
  async #fill(offset: number, blocks: Uint8Array): Promise<number> {
    let done = 0;
    try {
      while (done < blocks.length && done % BLOCK_SIZE_BYTES === 0) {
        const { bytesRead } = await this.#threads.bulk(() =>
          this.#file.read(blocks, done, blocks.length - done, offset + done),
        );
        if (bytesRead === 0) break;
        done += bytesRead;
      }
    } catch (error) {
      throw storageErrorOf(error, "read");
    }
    return done;
  }
}
