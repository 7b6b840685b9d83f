/**
 * The bits of one chunk of a block bitmap, in groups of 1024 bits. A group takes memory (32 words of 32 bits) only once
 * a bit in it was set. Otherwise each scattered guest write on a large disk would cost a page of memory, and it would
 * take longer to copy and decode such sets, while a guest is frozen.
 *
 *    groups  0b…0010_0100     words  | 32 of group 2 | 32 of group 5 | room for more |
 *
 * If a chunk has only few runs of set bits, it has no words, but a list of edges: where each run starts and ends.
 * This saves time, because allocating words takes some 3 µs and half a KiB per chunk, and a large disk with scattered
 * writes has thousands of such chunks.
 */

import { assignBits, countBits, nextClearBit, nextSetBit, popcount } from "./bit-words.ts";
import { assert } from "./errors.ts";

const GROUP_WORDS = 32;
/** A group has 1024 bits, so the position of a bit, shifted right by 10, is the number of its group. */
const GROUP_SHIFT = 10;
const GROUP_MASK = (1 << GROUP_SHIFT) - 1;
const GROUPS = 32;
/** A chunk with only a few bits counts as this much memory, because of the overhead of its objects. */
const OBJECTS_BYTES = 512;
/** Maximum number of run boundaries (edges) kept as a list. Beyond that, bit words are faster to search. */
const EDGES_MAX = 32;
const NO_WORDS = new Uint32Array(0);

export class ChunkBits {
  /** How many bits are set. The bitmap that owns this chunk keeps this number up to date. */
  population = 0;
  /** True once another bitmap may share these bits; they are read-only from then on. */
  isShared = false;
  /** Bit mask of the 1024-bit groups that have words in `#words`, or will have once `#edges` is converted. */
  #groups: number;
  /** The words of the allocated groups, in ascending order; empty while `#edges` holds the bits. */
  #words: Uint32Array<ArrayBuffer>;
  /** Start and end of each run of set bits, alternating; undefined once the bits are in `#words`. */
  #edges: readonly number[] | undefined;

  private constructor(groups: number, words: Uint32Array<ArrayBuffer>, edges?: readonly number[]) {
    this.#groups = groups;
    this.#words = words;
    this.#edges = edges;
  }

  static none(): ChunkBits {
    return new ChunkBits(0, NO_WORDS, []);
  }

  /** Makes a chunk from a full array of words. Takes ownership of `words`: do not change it afterwards. */
  static of(words: Uint32Array<ArrayBuffer>): ChunkBits {
    assert(words.length === GROUPS * GROUP_WORDS);
    return new ChunkBits(-1, words);
  }

  /**
   * Makes a chunk from its runs of set bits. `edges` has the start and end of each run in ascending order; two runs
   * must not touch.
   */
  static ofRuns(edges: readonly number[]): ChunkBits {
    const bits = new ChunkBits(groupsOfRuns(edges), NO_WORDS, edges);
    if (edges.length > EDGES_MAX) bits.#makeWords();
    return bits;
  }

  /** Memory that the chunk takes for its words, or would take if its runs were converted to words. */
  get allocatedBytes(): number {
    const words = Math.max(this.#words.length, popcount(this.#groups) * GROUP_WORDS);
    return Math.max(OBJECTS_BYTES, words * 4);
  }

  clone(): ChunkBits {
    const bits = new ChunkBits(this.#groups, this.#words.slice(), this.#edges);
    bits.population = this.population;
    return bits;
  }

  has(at: number): boolean {
    const group = at >>> GROUP_SHIFT;
    if ((this.#groups & (1 << group)) === 0) return false;
    if (this.#edges !== undefined)
      return nextAmong(this.#edges, { from: at, end: at + 1, value: true }) === at;
    return (this.#words[this.#slotOf(group) + ((at & GROUP_MASK) >>> 5)]! & (1 << (at & 31))) !== 0;
  }

  /** Sets the bit at `at` if it is clear, and clears it if it is set. */
  flip(at: number): void {
    if (this.#edges !== undefined) {
      this.#assignRun(this.#edges, at, at + 1, !this.has(at));
      return;
    }
    const group = at >>> GROUP_SHIFT;
    this.#open(1 << group);
    this.#words[this.#slotOf(group) + ((at & GROUP_MASK) >>> 5)]! ^= 1 << (at & 31);
  }

  /** Sets the bits from `from` to before `end`, or clears them if `value` is false. Returns how many bits changed. */
  assign(from: number, end: number, value: boolean): number {
    if (this.#edges !== undefined) return this.#assignRun(this.#edges, from, end, value);
    const first = from >>> GROUP_SHIFT;
    const last = (end - 1) >>> GROUP_SHIFT;
    if (value) this.#open(groupsOf(from, end));
    let changed = 0;
    for (let group = first; group <= last; group++) {
      if ((this.#groups & (1 << group)) === 0) continue;
      // Offset from a bit's position in the chunk to its position in the words.
      const shift = (this.#slotOf(group) << 5) - (group << GROUP_SHIFT);
      const start = Math.max(from, group << GROUP_SHIFT);
      const stop = Math.min(end, (group + 1) << GROUP_SHIFT);
      changed += assignBits(this.#words, start + shift, stop + shift, value);
    }
    return changed;
  }

  /** Returns the first bit in [`from`, `end`) that equals `value`, or `end` if there is none. */
  next(from: number, end: number, value: boolean): number {
    if (this.#edges !== undefined) return nextAmong(this.#edges, { from, end, value });
    for (let at = from; at < end; ) {
      const group = at >>> GROUP_SHIFT;
      const stop = Math.min(end, (group + 1) << GROUP_SHIFT);
      if ((this.#groups & (1 << group)) !== 0) {
        const shift = (this.#slotOf(group) << 5) - (group << GROUP_SHIFT);
        const find = value ? nextSetBit : nextClearBit;
        const found = find(this.#words, at + shift, stop + shift) - shift;
        if (found < stop) return found;
      } else if (!value) return at;
      at = stop;
    }
    return end;
  }

  /** Returns how many bits are set from `from` to before `end`. */
  count(from: number, end: number): number {
    let count = 0;
    const edges = this.#edges;
    if (edges !== undefined) {
      for (let edge = 0; edge < edges.length; edge += 2)
        count += Math.max(0, Math.min(end, edges[edge + 1]!) - Math.max(from, edges[edge]!));
      return count;
    }
    for (let group = from >>> GROUP_SHIFT; group << GROUP_SHIFT < end; group++) {
      if ((this.#groups & (1 << group)) === 0) continue;
      const shift = (this.#slotOf(group) << 5) - (group << GROUP_SHIFT);
      const start = Math.max(from, group << GROUP_SHIFT);
      count += countBits(this.#words, start + shift, Math.min(end, (group + 1) << GROUP_SHIFT) + shift);
    }
    return count;
  }

  /** Adds `other`'s bits. Returns how many bits were added. */
  union(other: ChunkBits): number {
    if (other.#edges !== undefined) return this.#assignEach(other.#edges, true);
    this.#makeWords();
    this.#open(other.#groups);
    return this.#change(other, (mine, theirs) => mine | theirs);
  }

  /** Removes `other`'s bits. Returns how many bits were removed, as a negative number. */
  subtract(other: ChunkBits): number {
    if (other.#edges !== undefined) return -this.#assignEach(other.#edges, false);
    return this.#change(other, (mine, theirs) => mine & ~theirs);
  }

  /** Keeps only the bits that `other` has too. Returns how many bits were removed, as a negative number. */
  intersect(other: ChunkBits): number {
    if (other.#edges !== undefined) {
      return -this.#assignEach([0, ...other.#edges, GROUPS << GROUP_SHIFT], false);
    }
    this.#makeWords();
    let change = 0;
    for (let group = 0; group < GROUPS; group++) {
      if ((this.#groups & ~other.#groups & (1 << group)) === 0) continue;
      change -= this.assign(group << GROUP_SHIFT, (group + 1) << GROUP_SHIFT, false);
    }
    return change + this.#change(other, (mine, theirs) => mine & theirs);
  }

  /**
   * Whether both chunks have the same bits. Call this only if both have the same number of set bits, because it does
   * not look at groups that only `other` has.
   */
  equals(other: ChunkBits): boolean {
    const [edges, theirs] = [this.#edges, other.#edges];
    if (edges !== undefined && theirs !== undefined) {
      return edges.length === theirs.length && edges.every((edge, index) => edge === theirs[index]);
    }
    this.#makeWords();
    other.#makeWords();
    for (let rest = this.#groups; rest !== 0; rest &= rest - 1) {
      const group = 31 - Math.clz32(rest & -rest);
      const mine = this.#slotOf(group);
      const theirs = other.#slotOf(group);
      const isTheirs = (other.#groups & (1 << group)) !== 0;
      for (let at = 0; at < GROUP_WORDS; at++) {
        if (this.#words[mine + at] !== (isTheirs ? other.#words[theirs + at] : 0)) return false;
      }
    }
    return true;
  }

  /** How many runs of set bits there are. */
  countRuns(): number {
    if (this.#edges !== undefined) return this.#edges.length / 2;
    let runs = 0;
    let last = -1;
    let carry = 0;
    this.eachWord((index, word) => {
      if (index !== last + 1) carry = 0;
      if (word !== 0) runs += popcount(word & ~((word << 1) | carry));
      carry = word >>> 31;
      last = index;
    });
    return runs;
  }

  /**
   * Calls `visit` with the start and end of each run of set bits, in ascending order. Returns true if it left out the
   * end of the last run, because that run reaches the end of the chunk.
   */
  eachEdge(visit: (at: number) => void): boolean {
    if (this.#edges !== undefined) {
      for (const edge of this.#edges) visit(edge);
      return false;
    }
    let last = -1;
    let carry = 0;
    this.eachWord((index, word) => {
      // Close the open run at the end of the previous word: the word after it was skipped, so it is all zero.
      if (carry === 1 && index !== last + 1) {
        visit((last + 1) << 5);
        carry = 0;
      }
      for (let edges = word ^ ((word << 1) | carry); edges !== 0; edges &= edges - 1) {
        visit((index << 5) + 31 - Math.clz32(edges & -edges));
      }
      carry = word >>> 31;
      last = index;
    });
    if (carry === 0) return false;
    if (last === GROUPS * GROUP_WORDS - 1) return true;
    visit((last + 1) << 5);
    return false;
  }

  /**
   * Calls `visit` with each word that may have set bits, in ascending order, and with the word's index in the chunk.
   */
  eachWord(visit: (index: number, word: number) => void): void {
    this.#makeWords();
    let at = 0;
    for (let rest = this.#groups; rest !== 0; rest &= rest - 1) {
      const first = (31 - Math.clz32(rest & -rest)) * GROUP_WORDS;
      for (let index = first; index < first + GROUP_WORDS; index++) visit(index, this.#words[at++]!);
    }
  }

  /** Sets (or clears) the bits of each run in `edges`, and returns how many bits changed. A run may be empty. */
  #assignEach(edges: readonly number[], value: boolean): number {
    let changed = 0;
    for (let edge = 0; edge < edges.length; edge += 2) {
      const [from, end] = [edges[edge]!, edges[edge + 1]!];
      if (from < end) changed += this.assign(from, end, value);
    }
    return changed;
  }

  /**
   * Does the work of `assign` while the chunk keeps a list of runs instead of words. If there are too many runs
   * afterwards, converts them to words.
   */
  #assignRun(before: readonly number[], from: number, end: number, value: boolean): number {
    const edges = value ? withRun(before, from, end) : withoutRun(before, from, end);
    this.#edges = edges;
    this.#groups = groupsOfRuns(edges);
    if (edges.length > EDGES_MAX) this.#makeWords();
    return Math.abs(lengthOf(edges) - lengthOf(before));
  }

  /**
   * Replaces each word of the groups that both chunks have by the result of `change`. Returns how many more bits are
   * set than before.
   */
  #change(other: ChunkBits, change: (mine: number, theirs: number) => number): number {
    this.#makeWords();
    other.#makeWords();
    let population = 0;
    for (let rest = this.#groups & other.#groups; rest !== 0; rest &= rest - 1) {
      const group = 31 - Math.clz32(rest & -rest);
      const mine = this.#slotOf(group);
      const theirs = other.#slotOf(group);
      for (let at = 0; at < GROUP_WORDS; at++) {
        const before = this.#words[mine + at]!;
        const after = change(before, other.#words[theirs + at]!);
        if (after === before) continue;
        this.#words[mine + at] = after;
        population += popcount(after) - popcount(before);
      }
    }
    return population;
  }

  /** Converts the chunk from a list of runs to words. Does nothing if it has words already. */
  #makeWords(): void {
    const edges = this.#edges;
    if (edges === undefined) return;
    this.#edges = undefined;
    this.#words = new Uint32Array(Math.max(1, popcount(this.#groups)) * GROUP_WORDS);
    this.#assignEach(edges, true);
  }

  /** Returns where the words of `group` begin in `#words`. */
  #slotOf(group: number): number {
    return popcount(this.#groups & ~(-1 << group)) * GROUP_WORDS;
  }

  /** Makes room for each group in `groups` (one bit per group) that has no words yet, and clears its new words. */
  #open(groups: number): void {
    let wanted = groups & ~this.#groups;
    if (wanted === 0) return;
    let used = popcount(this.#groups) * GROUP_WORDS;
    this.#makeRoom(used + popcount(wanted) * GROUP_WORDS);
    for (; wanted !== 0; wanted &= wanted - 1) {
      const group = 31 - Math.clz32(wanted & -wanted);
      const slot = this.#slotOf(group);
      if (slot < used) this.#words.copyWithin(slot + GROUP_WORDS, slot, used);
      this.#words.fill(0, slot, slot + GROUP_WORDS);
      this.#groups |= 1 << group;
      used += GROUP_WORDS;
    }
  }

  #makeRoom(length: number): void {
    let room = this.#words.length;
    if (length <= room) return;
    while (room < length) room *= 2;
    const words = new Uint32Array(room);
    words.set(this.#words);
    this.#words = words;
  }
}

/** Returns the groups that the bits from `from` to before `end` belong to, as one bit per group. */
function groupsOf(from: number, end: number): number {
  return (-1 << (from >>> GROUP_SHIFT)) & (-1 >>> (GROUPS - 1 - ((end - 1) >>> GROUP_SHIFT)));
}

function groupsOfRuns(edges: readonly number[]): number {
  let groups = 0;
  for (let edge = 0; edge < edges.length; edge += 2) groups |= groupsOf(edges[edge]!, edges[edge + 1]!);
  return groups;
}

function lengthOf(edges: readonly number[]): number {
  let length = 0;
  for (let edge = 0; edge < edges.length; edge += 2) length += edges[edge + 1]! - edges[edge]!;
  return length;
}

/** Returns `edges` with one more run, merged with the runs that it overlaps or touches. */
function withRun(edges: readonly number[], from: number, end: number): number[] {
  const before: number[] = [];
  const after: number[] = [];
  for (let edge = 0; edge < edges.length; edge += 2) {
    const [start, stop] = [edges[edge]!, edges[edge + 1]!];
    if (stop < from) before.push(start, stop);
    else if (start > end) after.push(start, stop);
    else {
      from = Math.min(from, start);
      end = Math.max(end, stop);
    }
  }
  before.push(from, end, ...after);
  return before;
}

function withoutRun(edges: readonly number[], from: number, end: number): number[] {
  const rest: number[] = [];
  for (let edge = 0; edge < edges.length; edge += 2) {
    const [start, stop] = [edges[edge]!, edges[edge + 1]!];
    if (start < from) rest.push(start, Math.min(stop, from));
    if (stop > end) rest.push(Math.max(start, end), stop);
  }
  return rest;
}

function nextAmong(
  edges: readonly number[],
  { from, end, value }: { from: number; end: number; value: boolean },
): number {
  let at = from;
  for (let edge = 0; edge < edges.length && at < end; edge += 2) {
    const start = edges[edge]!;
    const stop = edges[edge + 1]!;
    if (at < start) return Math.min(end, value ? start : at);
    if (at >= stop) continue;
    if (value) return at;
    at = stop;
  }
  return value ? end : Math.min(at, end);
}
