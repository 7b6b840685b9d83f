/** Tests how `npm run testnet -- week` judges a backup folder's states, and types a command on another host. */

import { expect, test } from "vitest";
import { farArguments } from "../../testnet/labs/week/far-typing.ts";
import { History } from "../../testnet/labs/week/history.ts";
import { type Kept, lostOf, meantBy, rulesOf, spelled } from "../../testnet/labs/week/kept-states.ts";
import { Model, type Vm } from "../../testnet/labs/week/model.ts";
import { command } from "../../testnet/labs/week/steps.ts";

const { present } = new History();
const timeOf = (minute: number): string => new Date(2027, 0, 5, 2, minute).toISOString();
const statesAt = (...minutes: number[]) =>
  minutes.map((minute) => ({ point: `1.${minute}`, at: timeOf(minute), state: present }));
const keptBy = (...rules: string[]): Kept => ({ rules, states: statesAt(1, 2, 3), listText: "" });

test("a state may go only if some possible rule drops it", () => {
  expect(lostOf(keptBy("3"), statesAt(2, 3, 4))).toBeUndefined();
  expect(lostOf(keptBy("3"), statesAt(3, 4))).toBe(timeOf(2));
  expect(lostOf(keptBy("3", "2"), statesAt(3, 4))).toBeUndefined();
  expect(lostOf(keptBy("2,7d"), statesAt(3, 4))).toBe(timeOf(1));
});

test("a list with a state too many fits no rule", () => {
  expect(rulesOf(keptBy("2", "3", "2,7d"), statesAt(1, 3, 4))).toEqual(["3", "2,7d"]);
  expect(rulesOf(keptBy("3", "2,7d"), statesAt(1, 2, 3, 4))).toEqual([]);
});

test.each([
  ["@1", "1.2", "1.2"],
  ["@9:time", "2027-01-05T02:01:00", "1.1"],
  ["@2:day", "2027-01-05", "1.3"],
  ["2020-01-01", "2020-01-01", undefined],
])("--point %s is typed as %s, and means %s", (word, typed, point) => {
  const states = statesAt(1, 2, 3);
  expect(spelled(word, states)).toBe(typed);
  expect(meantBy(typed, states)?.point).toBe(point);
});

test.each([
  ["alpha", "stop web", "stop web"],
  ["beta", "stop web", undefined],
  ["alpha", "end backup web", "end backup web"],
  ["alpha", "backup web --to usb --every 1h", "backup web --to /usb --every 1h"],
  ["beta", "backup web --to usb", "backup web --to /usb --on beta"],
  ["beta", "restore web --from usb --as second", "restore web --from /usb --as second --to beta"],
  ["alpha", "drain --nearest", "drain alpha --nearest"],
  ["alpha", "export web usb/file", undefined],
])("what %s types as `%s`, another host types as `%s`", (host, args, far) => {
  const model = new Model({ name: "web", owner: "alpha" } as Vm);
  expect(farArguments(model, command(host, args), (folder) => `/${folder}`)?.join(" ")).toBe(far);
});
