import { expect, test } from "vitest";
import { lanePolicy, lanesWanted } from "../../../../../node/data/transfer/lanes/policy.ts";

test.each([
  { cores: 1, transferMax: 1, hostMax: 2 },
  { cores: 4, transferMax: 2, hostMax: 4 },
  { cores: 8, transferMax: 4, hostMax: 6 },
  { cores: 64, transferMax: 6, hostMax: 8 },
])("with $cores cores, a transfer has at most $transferMax lanes", ({ cores, ...limits }) => {
  expect(lanePolicy(cores)).toMatchObject(limits);
});

test.each([
  { when: "at first", loads: [], spareCores: 0, wanted: 2 },
  { when: "if they are busy", loads: [0.9, 0.8], spareCores: 3, wanted: 3 },
  { when: "if the guests need the cores", loads: [0.9, 0.8], spareCores: 0.5, wanted: 2 },
  { when: "if they fill the link", loads: [0.4, 0.4], spareCores: 3, wanted: 2 },
  { when: "if they are nearly idle", loads: [0.1, 0.1], spareCores: 3, wanted: 1 },
  { when: "at most", loads: [1, 1, 1, 1], spareCores: 3, wanted: 4 },
])("$wanted lanes are wanted $when", ({ wanted, ...seen }) => {
  expect(lanesWanted(lanePolicy(8), seen)).toBe(wanted);
});

test("a wrong SOJOURN_LANES is refused", () => {
  expect(() => lanePolicy(8, "many")).toThrow(/a number from 0 to 8/);
});
