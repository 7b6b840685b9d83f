/**
 * The file operations that the durable logs use. Written bytes survive a crash of this process at once, and a crash
 * of the host after `fdatasync`.
 *
 * Reads and writes use the page cache and complete within the call, so a log changes its file and its memory in one
 * step. After a loss of power, any part of the writes that were not synced may be missing, in any order, and callers
 * must expect that. The simulation, a test, has an implementation that loses writes in this way.
 */

import {
  closeSync,
  fdatasync,
  fstatSync,
  fsyncSync,
  ftruncate,
  openSync,
  readSync,
  writeSync,
} from "node:fs";
import { dirname } from "node:path";
import { errnoOf, StorageError, storageErrorOf } from "../errors.ts";
import { linuxCalls } from "./linux.ts";
import { SharedSync } from "./shared-sync.ts";

export interface ByteFile {
  /** The file's current length. A write beyond it extends the file and fills the gap with zeroes. */
  size(): number;
  /** Fills `target` with the bytes from `offset`. Fails with `STORAGE_CORRUPT` if the file is too short. */
  pread(offset: number, target: Uint8Array): void;
  /**
   * Writes `data` at `offset`. It then survives a `kill -9` of the daemon, but a loss of power only after an
   * `fdatasync`.
   */
  pwrite(offset: number, data: Uint8Array): void;
  /** Puts all earlier writes on disk. After a failure, writes that were not on disk yet may be lost for good. */
  fdatasync(): Promise<void>;
  /** Cuts the file off at this length, or extends it with a hole. Durable after an `fdatasync`. */
  resize?(sizeBytes: number): Promise<void>;
  /** Reserves disk space for a range of the file, if the file system can do that and has the space. */
  allocate?(offset: number, length: number): void;
  /**
   * Call this after a failed `fdatasync`, if nothing written before it is needed any more. The next `fdatasync` then
   * reports only on what is written from now on.
   */
  forgetFailure?(): void;
  close(): Promise<void>;
}

export class FdByteFile implements ByteFile {
  readonly #path: string;
  #fd: number;
  #failure: StorageError | undefined;
  readonly #sync = new SharedSync(() => this.#fdatasync());

  private constructor(path: string, fd: number) {
    this.#path = path;
    this.#fd = fd;
  }

  /** Creates an empty file, durably. Throws `STORAGE_EXISTS` if the file exists. */
  static create(path: string): FdByteFile {
    const file = new FdByteFile(path, openFile(path, "wx+"));
    syncDirectoryOf(path);
    return file;
  }

  /** Opens an existing file. Throws `STORAGE_NOT_FOUND` if there is none. */
  static open(path: string, flags: string | number = "r+"): FdByteFile {
    return new FdByteFile(path, openFile(path, flags));
  }

  size(): number {
    return fstatSync(this.#openFd("size")).size;
  }

  pread(offset: number, target: Uint8Array): void {
    const fd = this.#openFd("pread");
    if (readFully(fd, offset, target) < target.length) {
      throw new StorageError({ code: "STORAGE_CORRUPT", what: this.#path, reason: "ends too early" });
    }
  }

  pwrite(offset: number, data: Uint8Array): void {
    writeFully(this.#openFd("pwrite"), offset, data);
  }

  fdatasync(): Promise<void> {
    return this.#sync.request();
  }

  async resize(sizeBytes: number): Promise<void> {
    const fd = this.#openFd("resize");
    await new Promise<void>((resolve, reject) => {
      ftruncate(fd, sizeBytes, (error) =>
        error === null ? resolve() : reject(storageErrorOf(error, "resize")),
      );
    });
  }

  allocate(offset: number, length: number): void {
    if (length > 0) linuxCalls()?.fallocate(this.#openFd("allocate"), { mode: 0, offset, length });
  }

  forgetFailure(): void {
    this.#failure = undefined;
  }

  async close(): Promise<void> {
    await this.#sync.idle();
    if (this.#fd === -1) return;
    closeSync(this.#fd);
    this.#fd = -1;
  }

  async #fdatasync(): Promise<void> {
    if (this.#failure !== undefined) throw this.#failure;
    try {
      await fdatasyncLater(this.#openFd("fdatasync"));
    } catch (error) {
      throw (this.#failure = storageErrorOf(error, "fdatasync"));
    }
  }

  #openFd(operation: string): number {
    if (this.#fd === -1) throw new StorageError({ code: "STORAGE_CLOSED", operation });
    return this.#fd;
  }
}

/** Opens a file with Node's flags, and turns a failure into a `StorageError`. */
export function openFile(path: string, flags: string | number): number {
  try {
    return openSync(path, flags, 0o600);
  } catch (error) {
    if (errnoOf(error) === "ENOENT")
      throw new StorageError({ code: "STORAGE_NOT_FOUND", path }, { cause: error });
    if (errnoOf(error) === "EEXIST")
      throw new StorageError({ code: "STORAGE_EXISTS", path }, { cause: error });
    throw storageErrorOf(error, `open ${path}`);
  }
}

/** Makes the name of a new file durable, which the file's own `fsync` does not do. */
export function syncDirectoryOf(path: string): void {
  const fd = openFile(dirname(path), "r");
  try {
    fsyncSync(fd);
  } catch (error) {
    throw storageErrorOf(error, "fsync of the directory");
  } finally {
    closeSync(fd);
  }
}

/** Reads until `target` is full or the file ends. Returns the number of bytes read. */
export function readFully(fd: number, offset: number, target: Uint8Array): number {
  try {
    let done = 0;
    while (done < target.length) {
      const count = readSync(fd, target, done, target.length - done, offset + done);
      if (count === 0) break;
      done += count;
    }
    return done;
  } catch (error) {
    throw storageErrorOf(error, "read");
  }
}

export function writeFully(fd: number, offset: number, data: Uint8Array): void {
  try {
    let done = 0;
    while (done < data.length) done += writeSync(fd, data, done, data.length - done, offset + done);
  } catch (error) {
    throw storageErrorOf(error, "write");
  }
}

export function fdatasyncLater(fd: number): Promise<void> {
  return new Promise((resolve, reject) => {
    fdatasync(fd, (error) => (error === null ? resolve() : reject(error)));
  });
}
