/** Knows what the domain's disks had at each instant of each generation, and checks hosts' points against that. */

import { readFileSync } from "node:fs";
import type { PinnedPoint } from "../../../node/data/replicas/point-pins.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { sumsAtPoint } from "../../../storage/logs/point-view.ts";
import { SUM_UNKNOWN, sumsOf } from "../../../storage/sums/block-sum.ts";

export class Violation extends Error {}

export function demand(holds: boolean, what: string): asserts holds {
  if (!holds) throw new Violation(what);
}

/** Nothing damages a disk in these worlds, so every sum is right or unknown. */
function checkSums({ name, vbds }: PinnedPoint, disks: readonly Buffer[]): void {
  for (const [vbd, { sums, segments, sizeBytes }] of vbds.entries()) {
    const found = sumsOf(disks[vbd]!.subarray(0, sizeBytes));
    const stored = sumsAtPoint(sums, segments(), { start: 0, count: found.length });
    const wrong = stored.findIndex((sum, block) => sum !== SUM_UNKNOWN && sum !== found[block]);
    demand(wrong < 0, `point ${name} has a wrong sum for block ${vbd}:${wrong}`);
    demand(sums.badSectors === 0, `point ${name} has damaged sums`);
  }
}

export class Truth {
  readonly #generations = new Map<number, { atMs: number; disks: readonly Buffer[] }[]>();

  note(generation: number, atMs: number, disks: readonly Buffer[]): void {
    this.#generations.set(generation, [...(this.#generations.get(generation) ?? []), { atMs, disks }]);
  }

  /** Throws unless these are the disks of that point. */
  check(who: string, { name, atMs }: { name: string; atMs: number }, disks: readonly Buffer[]): void {
    const then = this.#generations.get(Number.parseInt(name, 10))?.findLast((state) => state.atMs <= atMs);
    demand(then !== undefined, `${who} has point ${name}, which never was`);
    const wrong = disks.flatMap((disk, vbd) =>
      differing(disk, then.disks[vbd]!).map((block) => `${vbd}:${block}`),
    );
    demand(wrong.length === 0, `point ${name} on ${who} is wrong in blocks ${wrong.join(" ")}`);
  }
}

/** Returns the blocks in which two disks differ. The shorter one counts as filled with zeroes: a disk may have grown. */
export function differing(one: Buffer, other: Buffer): number[] {
  const length = Math.max(one.length, other.length);
  const [a, b] = [Buffer.concat([one], length), Buffer.concat([other], length)];
  const blocks = Array.from({ length: Math.ceil(length / BLOCK_SIZE_BYTES) }, (_, block) => block);
  const part = (disk: Buffer, block: number): Buffer =>
    disk.subarray(block * BLOCK_SIZE_BYTES, (block + 1) * BLOCK_SIZE_BYTES);
  return blocks.filter((block) => !part(a, block).equals(part(b, block)));
}

/** Reads a pinned point at one instant. */
export function disksOf(pin: PinnedPoint): Buffer[] {
  const disks = contentsOf(pin);
  checkSums(pin, disks);
  return disks;
}

function contentsOf({ vbds }: PinnedPoint): Buffer[] {
  return vbds.map(({ path, segments }) => {
    const file = readFileSync(path);
    const disk = Buffer.concat([file], Math.ceil(file.length / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES);
    for (const segment of segments().toReversed())
      for (const run of segment.blocks.runs())
        segment.read(
          run,
          disk.subarray(run.start * BLOCK_SIZE_BYTES, (run.start + run.count) * BLOCK_SIZE_BYTES),
        );
    return disk;
  });
}
