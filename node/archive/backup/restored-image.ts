/** Reads one disk of a backup folder for a restore. */

import { statSync } from "node:fs";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type BlockStore, blocksTouched, type Extent } from "../../../storage/blocks/block-store.ts";
import { DeviceBlockStore } from "../../../storage/blocks/device-block-store.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";
import { ChangedImage, Changes } from "../../formats/backup/changes-file.ts";
import { type FolderFile, openSums } from "../../formats/backup/folder-files.ts";
import { readImage } from "../../formats/backup/image-blocks.ts";
import type { CloseLater } from "../../system/closing.ts";

/** `salvaged`: damaged ranges that the user accepts. Reads return their bytes, or zeroes if they are unreadable. */
export function newestImage(
  file: FolderFile,
  salvaged: readonly ByteRange[],
  later: CloseLater,
): RestoredImage {
  const sizeBytes = file.sizeBytes ?? Math.max(file.bytesMin, sizeOfPath(file.path));
  const sums = file.sums && later(openSums(file.sums));
  // A qcow2 image's checksums cover its maximum file size. Grow them in case the user has enlarged an image.
  sums?.grow(sizeBytes, { isZero: false });
  for (const { offset, length } of salvaged) sums?.forget(blocksTouched(offset, length));
  const merged = mergedImage(file, sums?.sizeBytes ?? sizeBytes, later);
  const store = sums ? new SummedStore(merged, sums, { what: file.path }) : merged;
  return new RestoredImage(store, { sizeBytes, salvaged });
}

/** Opens the image with the changes that are not merged into it yet. Checks nothing. */
export function mergedImage({ path, changes }: FolderFile, sizeBytes: number, later: CloseLater): BlockStore {
  // The state that a restore has replaced may include a device that the VM no longer uses.
  const isDevice = statSync(path).isBlockDevice();
  const image = later(
    isDevice ? DeviceBlockStore.open(path, { sizeBytes, readOnly: true }) : readImage(path, sizeBytes),
  );
  return changes ? new ChangedImage(image, later(new Changes(changes.path, { isSalvage: true }))) : image;
}

export class RestoredImage extends ReadOnlyStore {
  /** True once a read has failed, or has met a block that differs from its checksum. */
  hasFailed = false;
  readonly #store: BlockStore;
  readonly #salvaged: readonly ByteRange[];

  constructor(
    store: BlockStore,
    { sizeBytes, salvaged }: { sizeBytes: number; salvaged: readonly ByteRange[] },
  ) {
    super(sizeBytes);
    this.#store = store;
    this.#salvaged = salvaged;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    try {
      await this.#store.read(offset, target, purpose);
    } catch (error) {
      const end = offset + target.length;
      if (!this.#salvaged.some((range) => range.offset < end && offset < range.offset + range.length)) {
        this.hasFailed = true;
        throw error;
      }
      if (target.length <= BLOCK_SIZE_BYTES) return void target.fill(0);
      for (let at = 0; at < target.length; at += BLOCK_SIZE_BYTES)
        await this.read(offset + at, target.subarray(at, at + BLOCK_SIZE_BYTES));
    }
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  /** Does nothing: the caller's `later` clean-up closes the files. */
  async close(): Promise<void> {}
}

export class Zeroes extends ReadOnlyStore {
  read(_: number, target: Uint8Array): undefined {
    target.fill(0);
  }

  async extents(offset: number, length: number): Promise<Extent[]> {
    return [{ offset, length, zero: true, hole: true }];
  }

  async close(): Promise<void> {}
}
