import { expect, it } from "vitest";
import { PreFreeze } from "../../../../../node/data/migration/source/memory/memory-copy.ts";

it("the pre-freeze hook runs once, when little is left, and the freeze waits until it is done", async () => {
  const hook = Promise.withResolvers<void>();
  const told: boolean[] = [];
  let runs = 0;
  const preFreeze = new PreFreeze({
    run: () => {
      runs += 1;
      return hook.promise;
    },
    tell: (converged) => told.push(converged),
  });
  preFreeze.passed(false);
  expect(runs).toBe(0);
  preFreeze.passed(true);
  preFreeze.passed(true);
  expect(told).toEqual([false, false, false]);
  hook.resolve();
  await hook.promise;
  await null;
  expect(told).toEqual([false, false, false, true]);
  preFreeze.passed(false);
  preFreeze.passed(true);
  expect({ told: told.slice(4), runs }).toEqual({ told: [false, true], runs: 1 });
});
