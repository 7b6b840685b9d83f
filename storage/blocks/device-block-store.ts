/**
 * A virtual disk on a block device (a logical volume, a physical disk, a loop device).
 *
 * A trim punches a hole with `fallocate`. Either this frees the space, which then reads as zero, or it is refused and
 * changes nothing. The discard `ioctl` frees space on more devices, but some of these read as arbitrary data
 * afterwards, and the copies on two hosts would differ.
 */

import { closeSync } from "node:fs";
import { StorageError } from "../errors.ts";
import { openFile } from "../files/byte-file.ts";
import { sizeOfDescriptor } from "../files/path-size.ts";
import { checkRange, type Extent } from "./block-store.ts";
import { FdBlockStore } from "./fd-block-store.ts";

/** Alignment for `fallocate`. A multiple of every device's logical block size. */
const ALLOCATION_UNIT_BYTES = 4096;

export class DeviceBlockStore extends FdBlockStore {
  readonly path: string;

  private constructor(path: string, options: { fd: number; sizeBytes: number; readOnly: boolean }) {
    super({ ...options, allocationUnitBytes: ALLOCATION_UNIT_BYTES });
    this.path = path;
  }

  /**
   * Opens an existing device, or a file as if it were one. With `sizeBytes`, a larger device is accepted (logical
   * volumes are rounded up) and its rest is left alone; a smaller one throws `STORAGE_SIZE_MISMATCH`.
   */
  static open(path: string, options: { sizeBytes?: number; readOnly?: boolean } = {}): DeviceBlockStore {
    const readOnly = options.readOnly ?? false;
    const fd = openFile(path, readOnly ? "r" : "r+");
    try {
      const deviceBytes = sizeOfDescriptor(fd);
      const sizeBytes = options.sizeBytes ?? deviceBytes;
      if (sizeBytes > deviceBytes) {
        throw new StorageError({
          code: "STORAGE_SIZE_MISMATCH",
          path,
          sizeBytes: deviceBytes,
          expectedBytes: sizeBytes,
        });
      }
      return new DeviceBlockStore(path, { fd, sizeBytes, readOnly });
    } catch (error) {
      closeSync(fd);
      throw error;
    }
  }

  /** Always undefined, because a device does not record which of its blocks were written. */
  extents(offset: number, length: number): readonly Extent[] | undefined {
    checkRange(offset, length, this.sizeBytes);
    this.openFd("extents");
    return undefined;
  }
}
