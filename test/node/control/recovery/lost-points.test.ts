/** POINTS.md §22.5: which recovery points an adoption has lost. */

import { expect, test } from "vitest";
import { isLostIn, setbacksIn } from "../../../../node/control/recovery/lost-points.ts";
import { next } from "../../../protocol/certificates.ts";

const point = { generation: 3, number: 7, atMs: 5000 };

test.each([
  ["an earlier point of its generation", { replica: 2, pointAtMs: 4000 }, true],
  ["the end of the generation before", { replica: 2 }, true],
  ["a point of an earlier generation, by a clock that is ahead", { replica: 1, pointAtMs: 9000 }, true],
  ["the same point", { replica: 2, pointAtMs: 5000 }, false],
  ["a later point", { replica: 2, pointAtMs: 6000 }, false],
  ["the end of its generation", { replica: 3 }, false],
  ["an earlier point that the operator has chosen", { replica: 2, pointAtMs: 4000, isChosen: true }, false],
  ["the running guest", { from: "running guest" }, false],
])("is a point lost by an adoption of %s", (_, facts, isLost) => {
  const adoption = next(undefined, { kind: "adopted", generation: 5, word: JSON.stringify(facts) });
  expect(isLostIn([adoption], point)).toBe(isLost);
});

test("an adoption from before a point has not lost it", () => {
  const adoption = next(undefined, { kind: "adopted", generation: 3, word: '{"replica":1}' });
  expect(isLostIn([adoption], point)).toBe(false);
});

test("migrations set a VM back nowhere, and an adoption to the state that it began with", () => {
  const moved = next(undefined, {});
  const adopted = (facts: object) =>
    next(moved, { kind: "adopted", generation: 4, word: JSON.stringify(facts) });
  expect(setbacksIn([moved, next(moved, {})], 3)).toEqual([]);
  expect(setbacksIn([moved, adopted({ replica: 1, pointAtMs: 1000, isChosen: true })], 4)).toEqual([
    { generation: 4, fromGeneration: 2, fromAt: "1970-01-01T00:00:01.000Z" },
  ]);
  expect(setbacksIn([moved, adopted({ replica: 1 })], 4)).toEqual([{ generation: 4, fromGeneration: 1 }]);
  expect(setbacksIn([moved, adopted({ from: "disk" })], 4)).toEqual([{ generation: 4, fromGeneration: 2 }]);
  expect(setbacksIn([moved, adopted({ replica: 1 })], 2)).toEqual([]);
});

test("generations without a certificate may hide an adoption", () => {
  expect(setbacksIn([], 1)).toEqual([]);
  expect(setbacksIn([], 3)).toEqual([{ generation: 3, fromGeneration: 0 }]);
  expect(setbacksIn([next(undefined, { generation: 4 })], 4)).toEqual([{ generation: 3, fromGeneration: 0 }]);
});
