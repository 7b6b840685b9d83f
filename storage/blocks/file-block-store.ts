/** A virtual disk in a sparse file, with holes where nothing was written or where data was trimmed. */

import { closeSync, fstatSync, fsyncSync, ftruncateSync, unlinkSync } from "node:fs";
import { StorageError, storageErrorOf } from "../errors.ts";
import { openFile, syncDirectoryOf } from "../files/byte-file.ts";
import { type LinuxCalls, linuxCalls } from "../files/linux.ts";
import { checkRange, type Extent, pushExtent } from "./block-store.ts";
import { FdBlockStore, type FdBlockStoreOptions } from "./fd-block-store.ts";

export class FileBlockStore extends FdBlockStore {
  readonly path: string;
  #looked: Promise<unknown> = Promise.resolve();
  /**
   * Cache for consecutive calls of `extents`. `offset`: where the last range ended. `dataEnd`: where the data at that
   * offset ends. Without it, the file system would search for the same end again at each call.
   */
  #ahead = { offset: 0, dataEnd: 0 };

  protected constructor(path: string, options: Omit<FdBlockStoreOptions, "allocationUnitBytes">) {
    super({ ...options, allocationUnitBytes: 1 });
    this.path = path;
  }

  /**
   * Creates a sparse file without any data. Throws `STORAGE_EXISTS` if the file exists, because it may be a valuable
   * old copy.
   */
  static create(path: string, options: { sizeBytes: number }): FileBlockStore {
    const { sizeBytes } = options;
    const fd = openFile(path, "wx+");
    try {
      ftruncateSync(fd, sizeBytes);
      fsyncSync(fd);
      syncDirectoryOf(path);
    } catch (error) {
      closeSync(fd);
      unlinkSync(path);
      throw storageErrorOf(error, `create ${path}`);
    }
    return new FileBlockStore(path, { fd, sizeBytes, readOnly: false });
  }

  /**
   * Opens an existing file and never changes its size. With `sizeBytes`, a larger file is accepted (it may just have
   * been enlarged) and its rest is left alone; a smaller one throws `STORAGE_SIZE_MISMATCH`. Throws
   * `STORAGE_NOT_FOUND` if there is none.
   */
  static open(path: string, options: { sizeBytes?: number; readOnly?: boolean } = {}): FileBlockStore {
    const readOnly = options.readOnly ?? false;
    const fd = openFile(path, readOnly ? "r" : "r+");
    const stat = fstatSync(fd);
    const expectedBytes = options.sizeBytes ?? stat.size;
    if (!stat.isFile() || stat.size < expectedBytes) {
      closeSync(fd);
      if (!stat.isFile())
        throw new StorageError({ code: "STORAGE_IO", operation: "open", reason: "the path is not a file" });
      throw new StorageError({ code: "STORAGE_SIZE_MISMATCH", path, sizeBytes: stat.size, expectedBytes });
    }
    return new FileBlockStore(path, { fd, sizeBytes: expectedBytes, readOnly });
  }

  /**
   * Finds out where the file has data and where it has holes. Runs on a thread, one call at a time, because a file
   * system may take long to answer.
   */
  extents(offset: number, length: number): Promise<readonly Extent[]> | undefined {
    checkRange(offset, length, this.sizeBytes);
    const fd = this.openFd("extents");
    const calls = linuxCalls();
    if (calls === undefined) return undefined;
    const written = this.afterWrites(offset, length);
    const found = this.#looked.then(async () => {
      await written;
      const known = this.#ahead.offset === offset ? this.#ahead.dataEnd : 0;
      const range = { offset, length, dataEnd: Math.max(offset, known) };
      const { extents, dataEnd } = await this.threads.run(() => extentsOf(calls, fd, range));
      this.#ahead = { offset: offset + length, dataEnd };
      return extents;
    });
    this.#looked = found.catch(() => {});
    return this.track(found);
  }
}

/**
 * Returns where the range has data and where it has holes. From `offset` to the given `dataEnd`, the file is known to
 * have data. The returned `dataEnd` is the end of the last data found, which may lie beyond the range.
 */
async function extentsOf(
  calls: LinuxCalls,
  fd: number,
  { offset, length, dataEnd }: { offset: number; length: number; dataEnd: number },
): Promise<{ extents: readonly Extent[]; dataEnd: number }> {
  try {
    const extents: Extent[] = [];
    const end = offset + length;
    let found = dataEnd;
    const known = Math.min(found, end);
    pushExtent(extents, { offset, length: known - offset, hole: false, zero: false });
    for (let at = known; at < end; ) {
      const data = Math.min((await calls.seekDataLater(fd, at)) ?? end, end);
      pushExtent(extents, { offset: at, length: data - at, hole: true, zero: true });
      if (data === end) break;
      found = await calls.seekHoleLater(fd, data);
      const hole = Math.min(found, end);
      pushExtent(extents, { offset: data, length: hole - data, hole: false, zero: false });
      at = hole;
    }
    return { extents, dataEnd: found };
  } catch (error) {
    throw storageErrorOf(error, "extents");
  }
}
