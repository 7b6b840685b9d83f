/**
 * Counts how many blocks of each of several sets lie in each part of a disk, to draw a picture of it. The parts
 * ("cells") have equal size, and the counts of one set are its "row". A block that is in several sets counts only in
 * the first of them.
 *
 *     sets    ■■□□□□■□     newest first      rows    ■■□□□□■□
 *             □■■□□□■■                               □□■□□□□■
 *
 * The sets are read chunk by chunk, side by side, so that this takes the memory of a few chunks whatever the disk's
 * size. Guests' I/O passes through the same event loop, so the work yields to it every few milliseconds.
 */

import { setImmediate } from "node:timers/promises";
import { CHUNK_BLOCKS, type Chunk, type PlacedChunks } from "../../../protocol/block-bitmap-wire.ts";
import type { BlockIndex } from "../../../protocol/units.ts";

/**
 * A part of a disk, divided into cells of `cellBlocks` blocks: the blocks from `first` to before `end`. The last cell
 * may be shorter.
 */
export type Cells = { first: BlockIndex; end: BlockIndex; cellBlocks: number };

/** For one set of blocks: how many of its blocks lie in each cell. */
export type MapRow = Float64Array;

/** The work is interrupted after this time, so that other work on the event loop does not wait for longer. */
const TURN_MS = 2;

export function cellCountOf({ first, end, cellBlocks }: Cells): number {
  return Math.ceil((end - first) / cellBlocks);
}

/**
 * Returns a row for each set. `sets` are the chunks of block-bitmaps (`BlockBitmap.chunks`). Yields to the event loop
 * every `TURN_MS`. `onTurn` is called after each yield, and may throw to give up.
 */
export async function countRows(
  sets: readonly Iterable<PlacedChunks>[],
  cells: Cells,
  onTurn: () => void = () => {},
): Promise<MapRow[]> {
  const rows = sets.map(() => new Float64Array(cellCountOf(cells)));
  const readers = sets.map((set) => new ChunkReader(set));
  const last = Math.floor((cells.end - 1) / CHUNK_BLOCKS);
  let turnEndMs = 0;
  for (let index = Math.floor(cells.first / CHUNK_BLOCKS); index <= last; index++) {
    if (performance.now() >= turnEndMs) {
      await setImmediate();
      onTurn();
      turnEndMs = performance.now() + TURN_MS;
    }
    countChunk(index, readers, { cells, rows });
  }
  return rows;
}

function countChunk(
  index: number,
  readers: readonly ChunkReader[],
  { cells, rows }: { cells: Cells; rows: readonly MapRow[] },
): void {
  let seen: Chunk | undefined;
  for (const [number, reader] of readers.entries()) {
    if (seen === "full") return;
    const chunk = reader.at(index);
    if (chunk === undefined) continue;
    if (seen !== undefined) eachCell(index, seen, cells, (cell, count) => (rows[number]![cell]! -= count));
    seen = withChunk(seen, chunk);
    eachCell(index, seen, cells, (cell, count) => (rows[number]![cell]! += count));
  }
}

/** Returns the union of both sets of blocks, and changes neither. */
function withChunk(seen: Exclude<Chunk, "full"> | undefined, chunk: Chunk): Chunk {
  if (seen === undefined || chunk === "full") return chunk;
  const both = seen.clone();
  both.population += both.union(chunk);
  return both;
}

/** Calls `visit` for each cell that chunk `index` touches, with the number of the chunk's blocks in that cell. */
function eachCell(
  index: number,
  chunk: Chunk,
  { first, end, cellBlocks }: Cells,
  visit: (cell: number, count: number) => void,
): void {
  const start = index * CHUNK_BLOCKS;
  const stop = Math.min(end, start + CHUNK_BLOCKS);
  for (let from = Math.max(first, start); from < stop; ) {
    const cell = Math.floor((from - first) / cellBlocks);
    const to = Math.min(stop, first + (cell + 1) * cellBlocks);
    if (chunk === "full") visit(cell, to - from);
    else if (from === start && to === start + CHUNK_BLOCKS) visit(cell, chunk.population);
    else visit(cell, chunk.count(from - start, to - start));
    from = to;
  }
}

/** Finds chunks of one set by their index. The caller must ask for them in ascending order. */
class ChunkReader {
  readonly #chunks: Iterator<PlacedChunks>;
  #next: PlacedChunks | undefined;

  constructor(chunks: Iterable<PlacedChunks>) {
    this.#chunks = chunks[Symbol.iterator]();
    this.#next = this.#read();
  }

  at(index: number): Chunk | undefined {
    while (this.#next !== undefined && this.#next.index + this.#next.count <= index)
      this.#next = this.#read();
    return this.#next !== undefined && this.#next.index <= index ? this.#next.chunk : undefined;
  }

  #read(): PlacedChunks | undefined {
    const { done, value } = this.#chunks.next();
    return done === true ? undefined : value;
  }
}
