/** Which blocks a pass sends, and when the passes end. */

import { expect, it } from "vitest";
import { PassPlan, SpoolPace } from "../../../../node/data/snapshot/pass-plan.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";

const LIMITS = { bytesMax: 500 * BLOCK_SIZE_BYTES, restBytes: 10 * BLOCK_SIZE_BYTES, isLate: false };

function first(count: number, blockCount = 1000): BlockBitmap[] {
  const blocks = new BlockBitmap(blockCount);
  blocks.addRange(0, count);
  return [blocks];
}

/** Returns the size of each pass if so many blocks were written before it. */
function passesOf(plan: PassPlan, counts: readonly number[]): (number | undefined)[] {
  return counts.map((count) => plan.next(first(count), first(count))?.[0]?.population);
}

it.each([
  { what: "a small rest needs no pass", counts: [10], passes: [undefined] },
  { what: "passes end when they gain little", counts: [200, 100, 80], passes: [200, 100, undefined] },
  {
    what: "any gain counts above the snapshot's limit",
    counts: [900, 890, 890],
    passes: [900, 890, undefined],
  },
  { what: "a few hot blocks wait for the snapshot", counts: [200, 30], passes: [200, undefined] },
])("$what", ({ counts, passes }) => {
  expect(passesOf(new PassPlan(LIMITS), counts)).toEqual(passes);
});

it("holds back what was hot at the last point, also if the disk has grown since", () => {
  expect(passesOf(new PassPlan(LIMITS, first(25, 600)), [100])).toEqual([75]);
});

it("in NBD mode, only the snapshot's limit counts", () => {
  const plan = new PassPlan({ ...LIMITS, restBytes: undefined }, first(25));
  expect(passesOf(plan, [900, 400])).toEqual([900, undefined]);
});

it("the rest is what the last spool took in a second, within limits", () => {
  const pace = new SpoolPace();
  const after = (mib: number, ms: number): number => {
    pace.note(mib * 2 ** 20, ms);
    return pace.restBytes / 2 ** 20;
  };
  expect([after(10, 100), after(0.1, 100), after(10, 0), after(10, 60_000)]).toEqual([100, 100, 256, 4]);
});
