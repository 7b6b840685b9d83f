/** A file that counts the bytes read from it and written to it. */

import type { ByteFile } from "../../../storage/files/byte-file.ts";

export class CountingByteFile implements ByteFile {
  #file: ByteFile;
  bytes = 0;

  constructor(file: ByteFile) {
    this.#file = file;
  }

  /** Goes on counting after the same file was closed and opened again. */
  reopen(file: ByteFile): void {
    this.#file = file;
  }

  size(): number {
    return this.#file.size();
  }

  pread(offset: number, target: Uint8Array): void {
    this.bytes += target.length;
    this.#file.pread(offset, target);
  }

  pwrite(offset: number, data: Uint8Array): void {
    this.bytes += data.length;
    this.#file.pwrite(offset, data);
  }

  fdatasync(): Promise<void> {
    return this.#file.fdatasync();
  }

  close(): Promise<void> {
    return this.#file.close();
  }
}
