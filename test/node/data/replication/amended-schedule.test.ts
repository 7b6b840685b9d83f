/** `protect --auto` amends a schedule, where `protect --on` replaces it. */

import { expect, test } from "vitest";
import { changeChoices, choicesOf } from "../../../../node/data/replicas/choices.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { startHosts } from "../data-hosts.ts";

test("an amended schedule keeps the options that are not named, and a replaced one does not", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  const bandwidth = [{ bytesPerSecond: 1 << 30 }];
  await alpha.protect(id, beta, { keep: 3, bandwidth });
  const changed = async (request: object): Promise<unknown> => {
    const record = await alpha.service.replication.protect(id, { host: "beta", name: "beta", ...request });
    const [{ point: _point, host: _host, ...schedule } = {}] = (await alpha.parts.replication.terms(record))
      .schedules;
    return schedule;
  };
  expect(await changed({ amends: true })).toEqual({ everyMs: 3_600_000, keep: 3, bandwidth });
  expect(await changed({ amends: true, everyMs: 120_000 })).toEqual({ everyMs: 120_000, keep: 3, bandwidth });
  expect(await changed({ amends: true, keep: 2 })).toEqual({ everyMs: 120_000, keep: 2, bandwidth });
  expect(await changed({})).toEqual({ everyMs: 60_000 });
});

test("a stand-in with an amended schedule stays one, unless the operator has named it", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  const { domains, paths, replication } = alpha.parts;
  const deps = { domains, paths, log: NO_LOG };
  const record = await domains.mine(id);
  await changeChoices(deps, record, () => [{ host: "beta", chosen: "alpha", home: "beta" }]);
  await replication.protect(id, { host: "beta", name: "beta", amends: true });
  expect(choicesOf(deps, record)).toHaveLength(1);
  await replication.protect(id, { host: "beta", name: "beta", amends: true, isNamed: true });
  expect(choicesOf(deps, record)).toEqual([]);
});
