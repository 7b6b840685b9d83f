/** Tests which set-aside points give way to newer ones when space is short. */

import { expect, test } from "vitest";
import { displacedBy } from "../../../../node/data/replicas/displaced-shelves.ts";

function folder(generation: number, more: { ownEndUntilMs?: number } = {}) {
  return { states: [{ generation, ...more }], bytes: 10, isSpared: false };
}

test.each([
  [20, undefined],
  [19, ["3.end"]],
  [9, ["4.end", "3.end"]],
])(
  "with %i bytes of spare space, %j give way, but no last state and no point that is read",
  (spareBytes, points) => {
    const earlier = [folder(4), folder(3), folder(2, { ownEndUntilMs: 1 }), { ...folder(1), isSpared: true }];
    const { lost } = displacedBy({ ...folder(5), keep: 24, spareBytes }, earlier);
    expect(lost).toEqual(points && { points, reason: "it has too little spare disk space" });
  },
);

test("a folder whose points are all in the new one is deleted without a loss", () => {
  expect(displacedBy({ ...folder(5), keep: 24, spareBytes: 99 }, [folder(5)])).toEqual({
    displaced: [folder(5)],
  });
});
