/** The base class of read-only stores. */

import { StorageError } from "../errors.ts";
import type { BlockStore, Completion } from "./block-store.ts";

export abstract class ReadOnlyStore implements BlockStore {
  readonly sizeBytes: number;
  readonly write = refuse;
  readonly writeZeroes = refuse;
  readonly trim = refuse;

  constructor(sizeBytes: number) {
    this.sizeBytes = sizeBytes;
  }

  abstract read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion;
  abstract extents(offset: number, length: number): ReturnType<BlockStore["extents"]>;
  abstract close(): Promise<void>;

  flush(): void {}
}

function refuse(): never {
  throw new StorageError({ code: "STORAGE_READ_ONLY", operation: "write" });
}
