/** Tests which set-aside points give way to newer ones. */

import { expect, test } from "vitest";
import { displacedBy } from "../../../../node/data/replicas/displaced-shelves.ts";

function folder(generation: number, more: { ownEndUntilMs?: number } = {}) {
  return { states: [{ generation, ...more }], keep: 2, isSpared: false };
}

test("points beyond `keep` give way, but no last state and no point that is read", () => {
  const earlier = [folder(4), folder(3), folder(2, { ownEndUntilMs: 1 }), { ...folder(1), isSpared: true }];
  expect(displacedBy(folder(5), earlier).lost?.points).toEqual(["3.end"]);
});

test("a replica that has begun anew with a `keep` of 1 deletes no points that an earlier `keep` covers", () => {
  expect(displacedBy({ ...folder(5), keep: 1 }, [folder(4)])).toEqual({ displaced: [] });
});

test("a folder whose points are all in the new one is deleted without a loss", () => {
  expect(displacedBy(folder(5), [folder(5)])).toEqual({ displaced: [folder(5)] });
});
