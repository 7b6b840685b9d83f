/** Tests on which links the memory stream sends the changes of pages. */

import { expect, test } from "vitest";
import { ChangesChoice } from "../../../../../../node/data/migration/source/memory/changes-choice.ts";
import { coreSlowness } from "../../../../../../node/system/core-speed.ts";

const FAST = 2e9;
const SLOW = 2e5;

type Setting = {
  taken?: number;
  isNear?: boolean;
  limit?: number;
  isPauseTooLong?: boolean;
  resentBytes?: number;
  hypervisorCompares?: boolean;
};

/** Returns the choice after each measurement of the link. They are 400 ms apart. */
function choicesAt(rates: readonly number[], setting: Setting = {}): boolean[] {
  const { isNear = true, limit = Infinity, isPauseTooLong = false, resentBytes = 64 << 20 } = setting;
  let step = 0;
  const choice = new ChangesChoice({
    hypervisorCompares: setting.hypervisorCompares ?? false,
    pace: () => ({
      bytesPerSecond: rates[step]!,
      isAtLeast: false,
      isNear,
    }),
    takenPerSecond: () => setting.taken ?? FAST,
    limiter: { bytesPerSecond: limit },
    isPauseTooLong: () => isPauseTooLong,
    nowMs: () => 400 * step,
  });
  return rates.map((_, index) => {
    step = index;
    return choice.wantsChanges(resentBytes);
  });
}

test("a fast link within a site that looks slow for moments carries whole pages", () => {
  expect(choicesAt([SLOW, FAST, SLOW, SLOW, SLOW, FAST, SLOW])).not.toContain(true);
  expect(choicesAt([FAST], { taken: SLOW })).toEqual([false]);
  expect(choicesAt([FAST], { isPauseTooLong: true })).toEqual([false]);
});

test("a link within a site that stays slow carries changes", () => {
  expect(choicesAt([SLOW, SLOW, SLOW, SLOW, FAST])).toEqual([false, false, false, true, false]);
});

test.each<[string, number, Setting]>([
  ["a slow link to another site", SLOW, { isNear: false }],
  ["a low bandwidth limit", FAST, { limit: SLOW }],
  ["a guest whose pause would be too long", SLOW, { isPauseTooLong: true }],
  ["such a guest, behind a slow tunnel", FAST, { isPauseTooLong: true, taken: SLOW }],
])("with %s, changes are sent at once", (_, rate, setting) => {
  expect(choicesAt([rate], setting)).toEqual([true]);
});

test("a link of 1 Gbit/s carries no changes while little memory was sent again", () => {
  expect(choicesAt([120e6], { isNear: false, resentBytes: 1 << 20 })).toEqual([false]);
});

test("if the hypervisor compares pages itself, only a slow link carries our changes too", () => {
  const busy = { isNear: false, isPauseTooLong: true };
  const rate = 45e6 / coreSlowness();
  expect(choicesAt([rate], busy)).toEqual([true]);
  expect(choicesAt([rate, SLOW], { ...busy, hypervisorCompares: true })).toEqual([false, true]);
});
