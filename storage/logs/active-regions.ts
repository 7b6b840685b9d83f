/**
 * Keeps track of the active regions of a virtual disk. A region (4 MiB) is active while a guest writes new blocks in
 * it, because the marks of these blocks in the dirty log (the record of which blocks a guest has written) may not be on
 * disk yet. After a loss of power, all blocks of the active regions count as written. So a region must be in the log's
 * list of active regions on disk before a guest writes new blocks in it.
 */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import type { BlockRun } from "../../protocol/units.ts";
import type { Completion } from "../blocks/block-store.ts";
import { ACTIVITY_SLOTS_MAX, type ActivityArea, ALL_REGIONS } from "./activity-area.ts";

type Region = { slot: number; lastSet: number };

export class ActiveRegions {
  readonly #area: ActivityArea;
  readonly #regionBlocks: number;
  readonly #countMax: number;
  /** The active regions by number, the least recently used first. */
  readonly #regions = new Map<number, Region>();
  #freeSlots: number[] = [];

  constructor(area: ActivityArea, options: { regionBlocks: number; countMax: number }) {
    const { regionBlocks, countMax } = options;
    assert(countMax >= 1 && countMax <= ACTIVITY_SLOTS_MAX);
    this.#area = area;
    this.#regionBlocks = regionBlocks;
    this.#countMax = countMax;
    this.clear();
  }

  has(region: number): boolean {
    return this.#regions.has(region);
  }

  /**
   * Notes that blocks of an active region were just marked as written. `setCount`: how many marks the log has made so
   * far. The region must stay active until all of these are on disk.
   */
  use(region: number, setCount: number): void {
    const { slot } = this.#regions.get(region)!;
    this.#regions.delete(region);
    this.#regions.set(region, { slot, lastSet: setCount });
  }

  /**
   * Returns the 4 MiB regions that must be activated before `runs` can be written. If they exceed the limit of active
   * regions, returns only the first ones, in the order of `runs`, so that no run starves.
   */
  lackingFor(runs: Iterable<BlockRun>): Set<number> {
    const lacking = new Set<number>();
    for (const run of runs) {
      const last = Math.floor((run.start + run.count - 1) / this.#regionBlocks);
      for (let region = Math.floor(run.start / this.#regionBlocks); region <= last; region++) {
        if (lacking.size === this.#countMax) return lacking;
        if (!this.#regions.has(region)) lacking.add(region);
      }
    }
    return lacking;
  }

  /**
   * Marks regions as active, so that a guest may write new blocks in them. `storeDurably` writes the list of active
   * regions to disk. If the list is full, other regions have to leave it first. A region may leave only once the
   * log's marks of its written blocks are on disk: `syncBits` puts all marks there, up to the one with the given
   * number.
   */
  async activate(
    regions: ReadonlySet<number>,
    { storeDurably, syncBits }: { storeDurably: () => Promise<void>; syncBits: (upTo: number) => Completion },
  ): Promise<void> {
    await this.#makeRoomFor(regions.size, syncBits);
    const slots = [...regions].map((region) => ({ region, slot: this.#freeSlots.pop()! }));
    for (const { region, slot } of slots) this.#area.set(slot, region);
    await storeDurably();
    for (const { region, slot } of slots) this.#regions.set(region, { slot, lastSet: 0 });
  }

  clear(): void {
    this.#regions.clear();
    this.#area.clear();
    this.#freeSlots = Array.from({ length: this.#countMax }, (_, index) => this.#countMax - 1 - index);
  }

  async #makeRoomFor(count: number, syncBits: (upTo: number) => Completion): Promise<void> {
    if (this.#freeSlots.length >= count) return;
    // Free a quarter of the list of active regions at once. If a guest writes all over the disk, one disk flush then
    // makes room for many regions.
    const victims = Math.min(
      this.#regions.size,
      Math.max(count - this.#freeSlots.length, Math.floor(this.#countMax / 4)),
    );
    const leaving = [...this.#regions].slice(0, victims);
    // Remove the regions before the flush. Otherwise a block in them could be marked during the flush, and its region
    // would become inactive before that mark is on disk.
    for (const [region] of leaving) this.#regions.delete(region);
    await syncBits(Math.max(0, ...leaving.map(([, { lastSet }]) => lastSet)));
    for (const [, { slot }] of leaving) {
      this.#area.set(slot, undefined);
      this.#freeSlots.push(slot);
    }
  }
}

/**
 * Adds all blocks of the active `regions` to `written`. Used after a loss of power, in which the marks of single
 * blocks in these regions may have been lost. Returns false if a region is beyond the last block.
 */
export function addRegions(
  written: BlockBitmap,
  regions: ReadonlySet<number>,
  regionBlocks: number,
): boolean {
  const { blockCount } = written;
  for (const region of regions) {
    const start = region === ALL_REGIONS ? 0 : region * regionBlocks;
    if (start >= blockCount) return false;
    written.addRange(start, Math.min(region === ALL_REGIONS ? blockCount : regionBlocks, blockCount - start));
  }
  return true;
}
