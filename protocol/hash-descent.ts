/**
 * Finds the blocks in which the source's and the destination's copies of a disk differ. Both hosts compute digests of 4
 * MiB regions of their copies, then digests of the blocks in regions that differ. This is a Merkle tree of two levels:
 * 1 TiB has 262,144 region digests (4 MiB on the wire), and each changed region costs 16 KiB more. PROTOCOL.md §8.7.
 *
 * The source's copy may change meanwhile. Writes to it are tracked from before the first digest on, so a block that
 * is written after it was compared is sent again.
 */

import { BlockBitmap } from "./block-bitmap.ts";
import { DIGESTS_PER_MESSAGE_MAX, HASH_REGION_BLOCKS } from "./limits.ts";
import type { HashLevel } from "./messages.ts";

export type HashRequest = { level: HashLevel; start: number; count: number };

export class HashDescent {
  /** Blocks found to differ so far. */
  readonly differing: BlockBitmap;
  readonly #questions: HashRequest[] = [];
  /** Requests for digests that were sent and not answered yet, by `level:start`. */
  readonly #open = new Map<string, HashRequest>();

  constructor(blockCount: number) {
    this.differing = new BlockBitmap(blockCount);
    const regionCount = Math.ceil(blockCount / HASH_REGION_BLOCKS);
    for (let start = 0; start < regionCount; start += DIGESTS_PER_MESSAGE_MAX) {
      const count = Math.min(DIGESTS_PER_MESSAGE_MAX, regionCount - start);
      this.#questions.push({ level: "region", start, count });
    }
  }

  /** Returns an independent copy. The model checker (a test) needs it to try different events from one state. */
  clone(): HashDescent {
    const copy = new HashDescent(this.differing.blockCount);
    copy.differing.union(this.differing);
    copy.#questions.splice(0, Infinity, ...this.#questions);
    for (const [key, question] of this.#open) copy.#open.set(key, question);
    return copy;
  }

  /** Returns everything that decides what is asked next. The model checker (a test) compares states by it. */
  snapshot(): unknown {
    return [this.differing, this.#questions, [...this.#open.values()]];
  }

  get isDone(): boolean {
    return this.#questions.length === 0 && this.#open.size === 0;
  }

  /** Returns the next digest requests to send to the destination, so that at most `openMax` are unanswered. */
  ask(openMax: number): HashRequest[] {
    const asked = this.#questions.splice(0, Math.max(0, openMax - this.#open.size));
    for (const question of asked) this.#open.set(keyOf(question), question);
    return asked;
  }

  /** Returns the unanswered digest request to which an answer belongs; undefined if there is none. */
  openQuestion(level: HashLevel, start: number): HashRequest | undefined {
    return this.#open.get(keyOf({ level, start }));
  }

  compared(level: HashLevel, start: number, differing: readonly number[]): void {
    if (!this.#open.delete(keyOf({ level, start }))) return;
    for (const index of differing) {
      if (level === "block") this.differing.add(index);
      else this.#questions.unshift(this.#blocksOf(index));
    }
  }

  #blocksOf(region: number): HashRequest {
    const start = region * HASH_REGION_BLOCKS;
    const count = Math.min(HASH_REGION_BLOCKS, this.differing.blockCount - start);
    return { level: "block", start, count };
  }
}

function keyOf({ level, start }: { level: HashLevel; start: number }): string {
  return `${level}:${start}`;
}
