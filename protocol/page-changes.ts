/**
 * Encodes a page of memory as its changes to an older version (PROTOCOL.md §2.10). A page counts as 1024 words of four
 * bytes. The changes are a list of runs of words:
 *
 *   runs u16 | for each run:  words skipped since the last run u16 | words u16 | these words, XOR the older ones
 *
 * The numbers are big-endian. With XOR, a counter that has grown by one looks alike in every page, which compresses well.
 */

import { badField } from "./bytes.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "./units.ts";

const WORD_BYTES = 4;
const PAGE_WORDS = PAGE_BYTES / WORD_BYTES;
const COUNT_BYTES = 2;
const RUN_HEAD_BYTES = 4;
/** Largest delta for a page. Beyond it the page is sent whole, which compresses better than the XOR. */
export const CHANGES_BYTES_MAX = PAGE_BYTES / 2;

/** Holds the page that is being compared, and behind it the older one. A page in a stream is not aligned to words. */
const compared = new Uint8Array(2 * PAGE_BYTES);
const words = new Int32Array(compared.buffer);

/**
 * Writes the changes from `older` to `page` into `target`, and returns their length; undefined if they are longer than
 * `CHANGES_BYTES_MAX`. `target` must have room for the longest changes.
 */
export function writeChanges(page: Uint8Array, older: Uint8Array, target: Uint8Array): number | undefined {
  compared.set(page);
  compared.set(older, PAGE_BYTES);
  let length = COUNT_BYTES;
  let runs = 0;
  let lastEnd = 0;
  for (let start = nextChange(0); start < PAGE_WORDS; start = nextChange(lastEnd)) {
    const end = endOfRun(start);
    if (length + RUN_HEAD_BYTES + (end - start) * WORD_BYTES > CHANGES_BYTES_MAX) return undefined;
    setUint16(target, length, start - lastEnd);
    setUint16(target, length + 2, end - start);
    length += RUN_HEAD_BYTES;
    for (let at = start * WORD_BYTES; at < end * WORD_BYTES; at++) target[length++] = page[at]! ^ older[at]!;
    runs += 1;
    lastEnd = end;
  }
  setUint16(target, 0, runs);
  return length;
}

/** A `DataView` for each page would cost more than its changes. */
function setUint16(target: Uint8Array, at: number, value: number): void {
  target[at] = value >> 8;
  target[at + 1] = value;
}

/** Returns the first changed word at or after `from`; `PAGE_WORDS` if there is none. */
function nextChange(from: number): number {
  let at = from;
  // Most words are unchanged, and four at a time are compared twice as fast.
  while (at + 4 <= PAGE_WORDS && (xorAt(at) | xorAt(at + 1) | xorAt(at + 2) | xorAt(at + 3)) === 0) at += 4;
  while (at < PAGE_WORDS && xorAt(at) === 0) at++;
  return at;
}

function xorAt(word: number): number {
  return words[word]! ^ words[PAGE_WORDS + word]!;
}

/** Returns the end of a run of changed words. A single unchanged word does not end it: a new run costs as much. */
function endOfRun(start: number): number {
  let end = start + 1;
  for (let at = end; at < PAGE_WORDS && at <= end + 1; at++) {
    if (xorAt(at) !== 0) end = at + 1;
  }
  return end;
}

/**
 * Applies the changes at the beginning of `changes` to `page`, and returns their length. Throws ProtocolError if they are
 * cut off, or reach beyond the page.
 */
export function applyChanges(changes: Uint8Array, page: Uint8Array): number {
  const view = new DataView(changes.buffer, changes.byteOffset, changes.length);
  const need = (length: number): void => {
    if (length > changes.length) throw badField("memory-changes.data", "the changes of a page are cut off");
  };
  need(COUNT_BYTES);
  let from = COUNT_BYTES;
  let to = 0;
  for (let runs = view.getUint16(0); runs > 0; runs--) {
    need(from + RUN_HEAD_BYTES);
    to += view.getUint16(from) * WORD_BYTES;
    const end = to + view.getUint16(from + 2) * WORD_BYTES;
    if (end > PAGE_BYTES)
      throw badField("memory-changes.data", "the changes reach beyond the end of a memory page");
    from += RUN_HEAD_BYTES;
    need(from + end - to);
    for (; to < end; to++) page[to]! ^= changes[from++]!;
  }
  return from;
}
