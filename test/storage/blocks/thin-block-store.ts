/** A vbd on a thin disk that is full when the test says so. Blocks that were written before can be written again. */

import type { Completion } from "../../../storage/blocks/block-store.ts";
import { StorageError } from "../../../storage/errors.ts";
import { MemoryBlockStore } from "./memory-block-store.ts";

export class ThinBlockStore extends MemoryBlockStore {
  isFull = false;

  override write(offset: number, data: Uint8Array): Completion {
    if (this.isFull && this.extents(offset, data.length).some(({ hole }) => hole))
      throw new StorageError({ code: "STORAGE_FULL", operation: "write" });
    return super.write(offset, data);
  }
}
