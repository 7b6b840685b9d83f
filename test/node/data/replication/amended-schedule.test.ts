/** `protect` changes only the options that it names, and so deletes no recovery point unasked. */

import { expect, test } from "vitest";
import { changeChoices, choicesOf } from "../../../../node/data/replicas/choices.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { startHosts } from "../data-hosts.ts";

test("a schedule keeps the options that are not named", async () => {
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
  expect(await changed({})).toEqual({ everyMs: 3_600_000, keep: 3, bandwidth });
  expect(await changed({ everyMs: 120_000 })).toEqual({ everyMs: 120_000, keep: 3, bandwidth });
  expect(await changed({ keep: 2 })).toEqual({ everyMs: 120_000, keep: 2, bandwidth });
  expect(await changed({ keep: 1, bandwidth: [] })).toEqual({ everyMs: 120_000 });
});

test.each(["remembers", "has forgotten"])(
  "a new schedule keeps the points of an ended one that the VM's host %s",
  async (how) => {
    const { alpha, beta } = await startHosts();
    const id = await alpha.create();
    await alpha.protect(id, beta, { keep: 3 });
    await alpha.point(id);
    await alpha.point(id);
    await alpha.service.replication.unprotect(id, "beta");
    const terms = (await alpha.parts.metadata.terms.get(id))!;
    if (how !== "remembers")
      await alpha.parts.metadata.journal.commit({ terms: { ...terms, schedules: [] } });
    await alpha.protect(id, beta);
    await alpha.point(id);
    expect((await beta.parts.points.list(id)).map(({ name }) => name)).toEqual(["1.4", "1.3", "1.2"]);
  },
);

test("a stand-in with an amended schedule stays one, unless the operator has named it", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  const { domains, paths, replication } = alpha.parts;
  const deps = { domains, paths, log: NO_LOG };
  const record = await domains.mine(id);
  await changeChoices(deps, record, () => [{ host: "beta", chosen: "alpha", home: "beta" }]);
  await replication.protect(id, { host: "beta", name: "beta", keepsChoice: true });
  expect(choicesOf(deps, record)).toHaveLength(1);
  await replication.protect(id, { host: "beta", name: "beta" });
  expect(choicesOf(deps, record)).toEqual([]);
});
