/** Tests that the checks of `npm run testnet -- points` find what they are for. */

import { expect, test } from "vitest";
import { disksAfter, stepsOf as stepsOfBlocks } from "../../testnet/labs/points/block-writer.ts";
import { stepsOf as stepsOfDatabase } from "../../testnet/labs/points/database.ts";
import { breaksOf } from "../../testnet/labs/points/point-run.ts";
import { hopsOf, parseTourOptions } from "../../testnet/labs/tour/options.ts";

test("numbered blocks show a vbd that is ahead, and a single block of another instant", () => {
  for (const steps of [0, 1, 5000]) expect(stepsOfBlocks(disksAfter(steps))).toBe(steps);
  expect(() => stepsOfBlocks([disksAfter(5002)[0]!, disksAfter(5000)[1]!])).toThrow(/not one instant/);
  const mixed = disksAfter(5000);
  disksAfter(2000)[1]!.copy(mixed[1]!, 4096, 4096, 8192);
  expect(() => stepsOfBlocks(mixed)).toThrow(/not one instant/);
});

test("the database shows a vbd that is ahead, a lost row and damage", () => {
  const state = { last: 1500, first: 501, count: 1000, tally: 1499, integrity: "ok" };
  const steps = (changes: object) => (): number => stepsOfDatabase(JSON.stringify({ ...state, ...changes }));
  expect([steps({})(), steps({ tally: 1500 })()]).toEqual([1500, 1500]);
  for (const tally of [1498, 1501]) expect(steps({ tally })).toThrow(/one disk is ahead/);
  expect(steps({ first: 300 })).toThrow(/1000 of the rows 300 to 1500/);
  expect(steps({ integrity: "page 7 is never used" })).toThrow(/damaged/);
  expect(() => stepsOfDatabase('{"failed":"SQLite has ended"}')).toThrow(/does not open/);
});

test("the breaks let at least ten points boot, and freeze only with --quiesce", () => {
  expect(
    breaksOf({ quiesce: true }).filter(({ afterwards }) => afterwards === "lost").length,
  ).toBeGreaterThanOrEqual(10);
  expect(breaksOf({ quiesce: false }).map(({ step }) => step)).not.toContain("source-point-frozen");
});

test("the tour's move to a fresh point comes last, and leads to the host left longest ago", () => {
  expect(hopsOf(parseTourOptions(["--fresh-point"])).at(-1)).toEqual({
    from: "B",
    to: "C",
    isProtected: true,
  });
});
