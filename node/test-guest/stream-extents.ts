/** Finds the guest's memory in the stream of a wasm VM: see memory-stream.ts. */

import { ExtentReader } from "../hypervisors/extent-reader.ts";
import type { ExtentFinder, MemoryExtent } from "../hypervisors/memory-extents.ts";
import { PAGE_BYTES, SECTOR_BYTES, SECTORS_PER_BLOCK } from "./layout.ts";
import { RECORD_HEADER_BYTES, RECORD_TYPE, STREAM_HEADER_BYTES } from "./memory-stream.ts";

export class WasmExtents implements ExtentFinder {
  readonly #reader = new ExtentReader(() => this.#begin(), { isFramed: false });

  push(bytes: Uint8Array): MemoryExtent[] {
    return this.#reader.push(bytes);
  }

  #begin(): void {
    this.#reader.body(STREAM_HEADER_BYTES);
    this.#reader.expect((head) => this.#record(head), RECORD_HEADER_BYTES);
  }

  #record(head: Buffer): 0 {
    const address = head.readUInt32BE(4) * PAGE_BYTES;
    const length = head.readUInt32BE(8);
    if (head[0] !== RECORD_TYPE.delta) {
      this.#reader.body(length, head[0] === RECORD_TYPE.data ? address : undefined);
      return 0;
    }
    for (let sector = 0; sector < SECTORS_PER_BLOCK; sector++) {
      if ((head[1]! & (1 << sector)) !== 0) this.#reader.body(SECTOR_BYTES, address + sector * SECTOR_BYTES);
    }
    return 0;
  }
}
