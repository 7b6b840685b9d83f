/**
 * A table from digests to numbers, whose size is fixed, so that a peer cannot make it grow. It keeps only eight bytes
 * of each digest, so a result may be wrong, and the caller must check it. If the table is full, new digests replace
 * older ones.
 */

import { DIGEST_SIZE_BYTES } from "../../../protocol/limits.ts";

/** Room for 8 GiB of blocks, in 24 MiB of memory. */
const SLOTS = 1 << 21;
const SLOT_WORDS = 3;
/**
 * A digest is kept in one of this many slots, which lie one after the other. With so many, a digest is hardly ever
 * replaced before the table is nearly full.
 */
const PROBES = 128;

export class DigestTable {
  /** Each slot holds eight bytes of a digest, and its number. The number 0 marks an empty slot. */
  readonly #slots = new Uint32Array(SLOTS * SLOT_WORDS);

  /** Notes the number of this digest, from 1 to 2^32 - 1. */
  set(digest: Uint8Array, value: number): void {
    const [one, other] = wordsOf(digest);
    const slots = this.#slots;
    const home = homeOf(one);
    let slot = home;
    for (let probe = 0; probe < PROBES; probe++) {
      const at = ((home + probe) % SLOTS) * SLOT_WORDS;
      const isFree = slots[at + 2] === 0 || (slots[at] === one && slots[at + 1] === other);
      if (!isFree) continue;
      slot = (home + probe) % SLOTS;
      break;
    }
    slots.set([one, other, value], slot * SLOT_WORDS);
  }

  /** Returns the number of this digest, or 0 if the table does not contain the digest. */
  get(digest: Uint8Array): number {
    const [one, other] = wordsOf(digest);
    const home = homeOf(one);
    for (let probe = 0; probe < PROBES; probe++) {
      const at = ((home + probe) % SLOTS) * SLOT_WORDS;
      // Slots never become empty again, so the digest is in none of the following ones.
      if (this.#slots[at + 2] === 0) return 0;
      if (this.#slots[at] === one && this.#slots[at + 1] === other) return this.#slots[at + 2]!;
    }
    return 0;
  }
}

function wordsOf(digest: Uint8Array): [number, number] {
  const view = new DataView(digest.buffer, digest.byteOffset, DIGEST_SIZE_BYTES);
  return [view.getUint32(0), view.getUint32(4)];
}

function homeOf(word: number): number {
  return word % SLOTS;
}
