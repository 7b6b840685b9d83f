/**
 * One long sequence of bytes in the files FILE, FILE.part2, FILE.part3 and so on. A new part begins when the file
 * system refuses a larger file, as FAT does at 4 GiB, or at a size that the user has chosen. Joined with `cat`, they
 * are one FILE.
 */

import { constants } from "node:fs";
import { type FileHandle, open, rm } from "node:fs/promises";
import { dirname } from "node:path";
import { errnoOf } from "../../../storage/errors.ts";
import { dropPageCache } from "../../../storage/files/page-cache.ts";
import { whyNotOwn } from "../../system/own-file.ts";
import { badFile } from "./file-errors.ts";

type Part = { path: string; file: FileHandle; sizeBytes: number };

export class PartedFile {
  readonly path: string;
  readonly #parts: Part[] = [];
  #partBytesMax = Infinity;

  private constructor(path: string) {
    this.path = path;
  }

  /**
   * Opens all parts. Throws the system's error if the first one is missing. Throws COURIER_FILE if a part that is to be
   * written is a link, or another user's.
   */
  static async open(path: string, { isWritable = false } = {}): Promise<PartedFile> {
    const parted = new PartedFile(path);
    // Without O_NONBLOCK, opening a named pipe would block until another process opens its other end.
    const flags =
      (isWritable ? constants.O_RDWR | constants.O_NOFOLLOW : constants.O_RDONLY) | constants.O_NONBLOCK;
    try {
      for (;;) await parted.#add(flags);
    } catch (error) {
      if (errnoOf(error) === "ENOENT" && parted.#parts.length > 0) return parted;
      await parted.close();
      throw error;
    }
  }

  /** Throws EEXIST if the file exists. */
  static async create(path: string): Promise<PartedFile> {
    const parted = new PartedFile(path);
    await parted.#create();
    return parted;
  }

  get paths(): readonly string[] {
    return this.#parts.map(({ path }) => path);
  }

  get nextPath(): string {
    return this.#parts.length === 0 ? this.path : `${this.path}.part${this.#parts.length + 1}`;
  }

  get sizeBytes(): number {
    return this.#parts.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
  }

  /** From now on, `append` lets no part grow beyond this size. */
  limitParts(partBytesMax: number): void {
    this.#partBytesMax = partBytesMax;
  }

  /** Turns an offset into a text for users, such as "byte 12 of FILE.part2". */
  placeOf(offset: number): string {
    let at = offset;
    for (const [index, { path, sizeBytes }] of this.#parts.entries()) {
      if (at < sizeBytes || index === this.#parts.length - 1) return `byte ${at} of ${path}`;
      at -= sizeBytes;
    }
    return this.path;
  }

  /** Returns fewer bytes than asked for at the end of the last part. */
  async read(offset: number, length: number): Promise<Buffer> {
    const target = Buffer.allocUnsafe(length);
    let filled = 0;
    let begin = 0;
    for (const { file, sizeBytes } of this.#parts) {
      while (filled < length && offset + filled < begin + sizeBytes) {
        const position = offset + filled - begin;
        const wanted = Math.min(length - filled, sizeBytes - position);
        const { bytesRead } = await file.read(target, filled, wanted, position);
        if (bytesRead === 0) return target.subarray(0, filled);
        filled += bytesRead;
      }
      begin += sizeBytes;
    }
    return target.subarray(0, filled);
  }

  async append(bytes: Buffer): Promise<void> {
    for (let done = 0; done < bytes.length; ) {
      const part = this.#parts.at(-1)!;
      if (part.sizeBytes >= this.#partBytesMax) {
        await part.file.datasync();
        await this.#create();
        continue;
      }
      const length = Math.min(bytes.length - done, this.#partBytesMax - part.sizeBytes);
      try {
        const { bytesWritten } = await part.file.write(bytes, done, length, part.sizeBytes);
        part.sizeBytes += bytesWritten;
        done += bytesWritten;
      } catch (error) {
        if (errnoOf(error) !== "EFBIG" || part.sizeBytes === 0) throw error;
        this.#partBytesMax = part.sizeBytes;
      }
    }
  }

  /** Truncates the sequence at `offset`, durably, and deletes the parts after it. */
  async truncate(offset: number): Promise<void> {
    while (this.#parts.length > 1 && this.sizeBytes - this.#parts.at(-1)!.sizeBytes >= offset) {
      const { path, file } = this.#parts.pop()!;
      await file.close();
      await rm(path);
    }
    const last = this.#parts.at(-1)!;
    last.sizeBytes -= this.sizeBytes - offset;
    await last.file.truncate(last.sizeBytes);
    await this.sync();
  }

  async sync(): Promise<void> {
    await this.#parts.at(-1)!.file.datasync();
  }

  /** Makes later reads go to the disk. After a failed sync, the page cache has bytes that the disk lacks. */
  async dropCached(): Promise<void> {
    for (const { file } of this.#parts) await dropPageCache(`/proc/self/fd/${file.fd}`);
  }

  async close(): Promise<void> {
    await Promise.allSettled(this.#parts.map(({ file }) => file.close()));
  }

  async #create(): Promise<void> {
    await this.#add(constants.O_RDWR | constants.O_CREAT | constants.O_EXCL);
    // Some file systems of USB disks can neither open nor sync a folder.
    const folder = await open(dirname(this.path), "r").catch(() => undefined);
    await folder?.sync().catch(() => undefined);
    await folder?.close();
  }

  async #add(flags: number): Promise<void> {
    const path = this.nextPath;
    const file = await open(path, flags, 0o600);
    const info = await file.stat();
    const isContinued = (flags & constants.O_RDWR) !== 0 && (flags & constants.O_CREAT) === 0;
    const foreign = isContinued && info.isFile() ? await whyNotOwn(path, info) : undefined;
    if (info.isFile() && foreign === undefined) {
      // An empty file that the user has made may be readable by all. Ignore the error: FAT has no permissions.
      if (isContinued && info.size === 0) await file.chmod(0o600).catch(() => undefined);
      return void this.#parts.push({ path, file, sizeBytes: info.size });
    }
    await file.close();
    if (foreign !== undefined) throw badFile(path, foreign, "choose another name; this file was not changed");
    throw Object.assign(new Error(`${path} is not a regular file`), {
      code: info.isDirectory() ? "EISDIR" : "ENODEV",
      path,
    });
  }
}
