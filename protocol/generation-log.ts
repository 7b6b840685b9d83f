/**
 * Records which blocks were written in which generations; a generation is the time between two handovers of a VM. With
 * this log, a migration to any host that kept a replica (a complete older copy) sends only the changes. The log travels
 * with the VM (PROTOCOL.md §8).
 *
 *    entries of generations   | 1 | 2   3 | 4 | 5 |
 *    replicas made after        1       3
 *
 * In this example, `since(3)` returns the blocks of entries 4 and 5. `since(2)` is unknown: generations 2 and 3 share
 * an entry, because no replica was made between them.
 */

import { BlockBitmap } from "./block-bitmap.ts";
import { assert } from "./errors.ts";
import type { Generation } from "./units.ts";

/** The blocks written in generations `first` to `last`, with one bitmap per disk of the VM, in order. */
export type GenerationLogEntry = {
  readonly first: Generation;
  readonly last: Generation;
  readonly written: readonly BlockBitmap[];
};

/**
 * A log of generations that have ended, in order and without gaps. Immutable: every operation returns a new log. Logs
 * share their bitmaps, so a bitmap in a log must never be changed; `since` returns copies.
 */
export class GenerationLog {
  /** Number of blocks of each disk, in the order of the VM's disks. */
  readonly blockCounts: readonly number[];
  readonly entries: readonly GenerationLogEntry[];
  /**
   * The last generation that has ended; undefined if none is known. The log may have no entry for it, because entries
   * that no replica needs are dropped.
   */
  readonly latest: Generation | undefined;

  private constructor(
    blockCounts: readonly number[],
    entries: readonly GenerationLogEntry[],
    latest: Generation | undefined,
  ) {
    assert(isGenerationLog(entries), "entries of a generation log that are not adjacent");
    assert(entries.length === 0 || entries.at(-1)!.last === latest, "a log that does not end at its latest");
    for (const { written } of entries) {
      assert(written.length === blockCounts.length, "a generation of another number of disks");
      assert(
        written.every((bitmap, vbd) => bitmap.blockCount === blockCounts[vbd]),
        "a generation of a disk of another size",
      );
    }
    // Entries are kept for long and read rarely, so keep their bitmaps in a short form.
    for (const { written } of entries) for (const bitmap of written) bitmap.pack();
    this.blockCounts = blockCounts;
    this.entries = entries;
    this.latest = latest;
  }

  /**
   * Returns a log without entries, for a VM whose generations up to `latest` have ended. Without `latest`, the first
   * entry that is added later may begin with any generation.
   */
  static empty(blockCounts: readonly number[], latest?: Generation): GenerationLog {
    return new GenerationLog(blockCounts, [], latest);
  }

  /**
   * Makes a log from `entries`, oldest first, which come from a journal or another host. Check them with
   * `isGenerationLog` before. `latest` is needed only if `entries` may be empty.
   */
  static of(
    blockCounts: readonly number[],
    entries: readonly GenerationLogEntry[],
    latest?: Generation,
  ): GenerationLog {
    return new GenerationLog(blockCounts, entries, entries.at(-1)?.last ?? latest);
  }

  /** Memory that the bitmaps of all entries take now. */
  get allocatedBytes(): number {
    return this.entries.reduce(
      (sum, { written }) => sum + written.reduce((bytes, bitmap) => bytes + bitmap.allocatedBytes, 0),
      0,
    );
  }

  /**
   * Returns the log with one more entry, for generations that have just ended. The entry must begin with the generation
   * after `latest`. The caller must not change the entry's bitmaps afterwards.
   */
  append(entry: GenerationLogEntry): GenerationLog {
    assert(this.latest === undefined || entry.first === this.latest + 1, "a generation that does not follow");
    return new GenerationLog(this.blockCounts, [...this.entries, entry], entry.last);
  }

  /** Adapts the log to disks that have grown. No entry counts the new blocks as written. */
  grow(blockCounts: readonly number[]): GenerationLog {
    const entries = this.entries.map((entry) => {
      const written = entry.written.map((bitmap, vbd) => {
        if (bitmap.blockCount === blockCounts[vbd]) return bitmap;
        const grown = bitmap.clone();
        grown.grow(blockCounts[vbd]!, { isSet: false });
        return grown.pack();
      });
      return { ...entry, written };
    });
    return new GenerationLog(blockCounts, entries, this.latest);
  }

  /**
   * Returns the blocks of each disk that were written after generation `g` had ended; the caller may change these
   * bitmaps. Returns undefined if no entry of the log begins right after `g`, because the log then cannot tell.
   */
  since(g: Generation): readonly BlockBitmap[] | undefined {
    if (g === this.latest) return unionOf([], this.blockCounts);
    const from = this.entries.findIndex(({ first }) => first === g + 1);
    return from < 0 ? undefined : unionOf(this.entries.slice(from), this.blockCounts);
  }

  /**
   * Compacts the log. `replicas`: the generations at which other hosts have copies; `since` still returns the same for
   * them. Drops entries that every replica contains, and joins adjacent entries with no replica between them.
   */
  merge(replicas: Iterable<Generation>): GenerationLog {
    const generations = new Set(replicas);
    const groups: GenerationLogEntry[][] = [];
    for (const entry of this.entries) {
      if (generations.has(entry.first - 1)) groups.push([entry]);
      else groups.at(-1)?.push(entry);
    }
    const entries = groups.map((group) => joined(group, this.blockCounts));
    return new GenerationLog(this.blockCounts, entries, this.latest);
  }
}

/** Whether the entries cover consecutive generations, without gaps or overlaps, and none below 1. */
export function isGenerationLog(entries: readonly GenerationLogEntry[]): boolean {
  return entries.every(({ first, last }, index) => {
    const before = entries[index - 1];
    if (!Number.isSafeInteger(first) || !Number.isSafeInteger(last)) return false;
    return first >= 1 && first <= last && (before === undefined || first === before.last + 1);
  });
}

function joined(group: readonly GenerationLogEntry[], blockCounts: readonly number[]): GenerationLogEntry {
  const [first, last] = [group[0]!, group.at(-1)!];
  if (first === last) return first;
  return { first: first.first, last: last.last, written: unionOf(group, blockCounts) };
}

function unionOf(entries: readonly GenerationLogEntry[], blockCounts: readonly number[]): BlockBitmap[] {
  return blockCounts.map((blockCount, vbd) => {
    const union = new BlockBitmap(blockCount);
    for (const { written } of entries) union.union(written[vbd]!);
    return union;
  });
}
