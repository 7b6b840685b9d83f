/**
 * A digest of the whole memory that is cheap to update while pages change: SHA-256 over the hashes of the pages. Hashing all
 * of the memory at the end would add to the downtime.
 */

import { createHash, hash } from "node:crypto";
import { PAGE_BYTES } from "./layout.ts";

/** 128 bits of a page's SHA-256. They detect damage and mistakes; the encrypted transport protects against forgery. */
const LEAF_BYTES = 16;

export const DIGEST_BYTES = 32;

export class PageDigest {
  readonly #memory: Buffer;
  readonly #leaves: Buffer;
  readonly #stale = new Set<number>();

  /** `memory` must be all zeroes at this point. */
  constructor(memory: Buffer) {
    this.#memory = memory;
    const zeroLeaf = hash("sha256", Buffer.alloc(PAGE_BYTES), "buffer").subarray(0, LEAF_BYTES);
    this.#leaves = Buffer.alloc((memory.length / PAGE_BYTES) * LEAF_BYTES, zeroLeaf);
  }

  /** Marks the page as changed: the next `settle` or `digest` hashes it. */
  touch(page: number): void {
    this.#stale.add(page);
  }

  /** Hashes up to `pagesMax` changed pages ahead of `digest`. Returns false if some are left. */
  settle(pagesMax: number): boolean {
    for (const page of this.#stale) {
      if (pagesMax-- <= 0) return false;
      const bytes = this.#memory.subarray(page * PAGE_BYTES, (page + 1) * PAGE_BYTES);
      this.#leaves.set(hash("sha256", bytes, "buffer").subarray(0, LEAF_BYTES), page * LEAF_BYTES);
      this.#stale.delete(page);
    }
    return true;
  }

  digest(): Buffer {
    this.settle(Number.POSITIVE_INFINITY);
    const size = Buffer.alloc(8);
    size.writeBigUInt64BE(BigInt(this.#memory.length));
    return createHash("sha256").update(size).update(this.#leaves).digest();
  }
}
