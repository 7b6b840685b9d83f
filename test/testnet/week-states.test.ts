/** Tests which reasons `npm run testnet -- week` accepts for a state that `points` no longer lists. */

import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { History } from "../../testnet/labs/week/history.ts";
import { type Listed, ListedStates } from "../../testnet/labs/week/listed-states.ts";
import { command } from "../../testnet/labs/week/steps.ts";

const UNTIL = "2100-01-01T00:00:00.000Z";
let history: History;
let listed: ListedStates;

/** Point n has the disks after write n. The VM has had write 9. */
function point(number: number, more: Partial<Listed> = {}): Listed {
  return { name: `1.${number}`, at: new Date(number * 10_000 + 5000).toISOString(), ...more };
}
const points = (...numbers: number[]): Listed[] => numbers.map((number) => point(number));
const aside = (...numbers: number[]): Listed[] =>
  numbers.map((number) => point(number, { setAsideUntil: UNTIL }));
const onBeta = (list: Listed[]) => new Map([["beta", list]]);
const lossIn = (list: Listed[]): string | undefined => listed.lossIn(onBeta(list), []);

beforeEach(() => {
  vi.useFakeTimers({ now: 0 });
  history = new History();
  for (let number = 1; number <= 9; number++) {
    vi.setSystemTime(number * 10_000);
    history.wrote(new Map([["root", Uint32Array.of(number)]]), Date.now());
  }
  listed = new ListedStates(history);
  listed.typed(command("alpha", "protect web --on beta --keep 3"));
  listed.accept(onBeta(points(3, 2, 1)), []);
});
afterEach(() => void vi.useRealTimers());

test("a point goes only when as many newer ones as --keep are there", () => {
  expect(lossIn(points(5, 4, 3))).toBeUndefined();
  expect(lossIn(points(4, 3))).toContain("the only copy of 1.2, with --keep 3");
});

test("only a typed --keep lowers that number, and not one that the VM's host shows", () => {
  listed.typed(command("alpha", "protect web --on beta --every 1h"));
  listed.accept(onBeta(points(3, 2, 1)), [{ hostName: "beta" }]);
  expect(lossIn(points(3))).toContain("1.2");
  listed.typed(command("alpha", "protect web --on beta --keep 1"));
  expect(lossIn(points(3))).toBeUndefined();
  expect(lossIn([])).toContain("1.3");
});

test.each([
  ["has gone to another host", [{ hostName: "alpha", keep: 3 }], false],
  ["has come back", [{ hostName: "beta", keep: 3 }], true],
])("`protect` without --keep, for a former host whose schedule %s", (_, schedules, mustKeep) => {
  listed.arrivedAt("beta");
  listed.accept(onBeta(points(3, 2, 1)), [{ hostName: "alpha", keep: 3 }]);
  listed.arrivedAt("gamma");
  listed.accept(onBeta(points(3, 2, 1)), schedules);
  listed.typed(command("gamma", "protect web --on beta"));
  expect(lossIn(points(4)) !== undefined).toBe(mustKeep);
});

test("a new machine does not inherit the --keep of the host whose name it has", () => {
  listed.replaced("beta");
  expect(lossIn(points(4))).toBeUndefined();
});

test.each([
  ["beta", "purge web", false],
  ["beta", "destroy web --purge", false],
  ["alpha", "migrate web beta --drop-points", false],
  ["gamma", "purge web", true],
  ["alpha", "migrate web gamma --drop-points", true],
  ["beta", "recover web --adopt --point 1.1", true],
])("%s: `%s`; beta has to keep its points: %s", (host, line, mustKeep) => {
  listed.typed(command(host, line));
  expect(lossIn([]) !== undefined).toBe(mustKeep);
});

test("a VM that arrives may overwrite the newest point, and no older one", () => {
  listed.arrivedAt("beta");
  expect(lossIn(aside(2, 1))).toBeUndefined();
  expect(lossIn([])).toContain("1.2");
});

test("a state may go if another host has it, also one that is down, or if the VM has", () => {
  listed.accept(new Map([["gamma", points(2, 1)]]), []);
  expect(lossIn(points(3))).toBeUndefined();
  listed.giveUp("gamma");
  expect(lossIn(points(3))).toContain("1.2");
  listed.accept(onBeta(points(9)), []);
  expect(lossIn([])).toBeUndefined();
});

test("newer points replace neither a last state, nor points that are set aside", () => {
  listed.accept(onBeta([point(2, { ownEndUntil: UNTIL })]), []);
  expect(lossIn(points(6, 5, 4))).toContain("1.2 (last state)");
  listed.accept(onBeta(aside(2)), []);
  expect(lossIn(points(6, 5, 4))).toContain("1.2 (set aside)");
  expect(lossIn(aside(6, 5, 4))).toBeUndefined();
});

test("a last state goes with an arrival only if the VM was booted from it", () => {
  const last = point(2, { ownEndUntil: UNTIL });
  listed.accept(onBeta([last]), []);
  listed.arrivedAt("beta");
  expect(lossIn([])).toContain("1.2 (last state)");
  listed.adopted("beta", history.at(point(3).at)[0]!);
  expect(lossIn([])).toContain("1.2 (last state)");
  listed.adopted("beta", history.at(last.at)[0]!);
  expect(lossIn([])).toBeUndefined();
});
