import { expect, it } from "vitest";
import { partitionOf } from "../../../testnet/labs/cluster/shapes.ts";

const NAMES = ["a", "b", "c", "d", "e", "f"];

it("the partition `halves` cuts all links between the two halves, and none within them", () => {
  const { groups, cuts } = partitionOf(NAMES, "halves");
  expect(groups).toEqual([
    ["a", "b", "c"],
    ["d", "e", "f"],
  ]);
  expect(cuts).toHaveLength(2 * 3 * 3);
  for (const { from, to } of cuts) expect("abc".includes(from)).not.toBe("abc".includes(to));
});

it("the partition `three-way` cuts all links between the three parts", () => {
  const { groups, cuts } = partitionOf(NAMES, "three-way");
  expect(groups.map((group) => group.join(""))).toEqual(["ab", "cd", "ef"]);
  expect(cuts).toHaveLength(6 * 4);
});

it("the partition `one-way` cuts only the links from the first half to the second", () => {
  const { cuts } = partitionOf(NAMES, "one-way");
  expect(new Set(cuts.map(({ from }) => from))).toEqual(new Set(["a", "b", "c"]));
  expect(new Set(cuts.map(({ to }) => to))).toEqual(new Set(["d", "e", "f"]));
  expect(cuts).toHaveLength(9);
});
