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

/** Holds the page that is being compared, because a page in a stream is not aligned to words. */
const words = new Int32Array(PAGE_WORDS);
const wordBytes = new Uint8Array(words.buffer);

/**
 * Writes the changes from `older` to `page` into `target`, and returns their length; undefined if they are longer than
 * `CHANGES_BYTES_MAX`. `older` must be aligned to words, and `target` must have room for the longest changes.
 */
export function writeChanges(page: Uint8Array, older: Uint8Array, target: Uint8Array): number | undefined {
  wordBytes.set(page);
  const before = new Int32Array(older.buffer, older.byteOffset, PAGE_WORDS);
  const view = new DataView(target.buffer, target.byteOffset, target.length);
  let length = COUNT_BYTES;
  let runs = 0;
  let lastEnd = 0;
  for (let start = 0; start < PAGE_WORDS; start++) {
    if (words[start] === before[start]) continue;
    const end = endOfRun(before, start);
    if (length + RUN_HEAD_BYTES + (end - start) * WORD_BYTES > CHANGES_BYTES_MAX) return undefined;
    view.setUint16(length, start - lastEnd);
    view.setUint16(length + 2, end - start);
    length += RUN_HEAD_BYTES;
    for (let at = start * WORD_BYTES; at < end * WORD_BYTES; at++) target[length++] = page[at]! ^ older[at]!;
    runs += 1;
    lastEnd = end;
    start = end;
  }
  view.setUint16(0, runs);
  return length;
}

/** Returns the end of a run of changed words. A single unchanged word does not end it: a new run costs as much. */
function endOfRun(before: Int32Array, start: number): number {
  let end = start + 1;
  for (let at = end; at < PAGE_WORDS && at <= end + 1; at++) {
    if (words[at] !== before[at]) end = at + 1;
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
