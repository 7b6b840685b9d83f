import { setImmediate as settled } from "node:timers/promises";
import { expect, test } from "vitest";
import type { FailoverDomain } from "../../../../node/control/failover/failover-domain.ts";
import {
  FailoverUpkeep,
  REPLACE_AFTER_MS,
  type UpkeepDeps,
} from "../../../../node/control/failover/failover-upkeep.ts";
import { NO_LOG } from "../../../../node/system/log.ts";

test("a silent voter is not replaced while a maintenance run waits for it", async () => {
  let [nowMs, isExpected] = [0, true];
  const replaced: (readonly string[])[] = [];
  const deps: Partial<UpkeepDeps> = {
    self: "a",
    log: NO_LOG,
    nowMs: () => nowMs,
    living: () => ["b", "d"],
    isExpectedBack: (host) => isExpected && host === "c",
    replace: async (_, { voters }) => void replaced.push(voters),
  };
  const upkeep = new FailoverUpkeep(deps as UpkeepDeps);
  const claim = { copies: [], wish: "on", guard: { voters: ["a", "b", "c"], patience: 1 } };
  const silenceOf = (host: string) => ({ ms: host === "c" ? nowMs : 0 });
  const tend = async (): Promise<void> => {
    upkeep.tend({
      id: "web",
      isHolder: true,
      state: { record: { claim } },
      silenceOf,
    } as unknown as FailoverDomain);
    await settled();
    nowMs += REPLACE_AFTER_MS;
  };
  await tend();
  await tend();
  expect(replaced).toEqual([]);
  isExpected = false;
  await tend();
  expect(replaced).toEqual([["a", "b", "d"]]);
});
