/** Tests that a host knows what a replica lacks after a restart or an arrival, and that it claims nothing in doubt. */

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { Replication } from "../../../../node/data/replication/replication.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { ID, TwoHosts } from "./two-hosts.ts";

let hosts: TwoHosts;
let replication: Replication;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  newDaemon();
  await hosts.write(0, 1, 1);
  await copyAhead();
  await hosts.write(0, 2, 2);
});
afterEach(async () => {
  await replication.stop();
  await hosts.stop();
});

function newDaemon(): void {
  hosts.alpha.domains.vbds.closedWrites.forget(ID);
  replication = new Replication({
    ...hosts.alpha.parts,
    changed: () => {},
    pointsOf: () => hosts.points.held(ID),
  });
}

function record(): Promise<DomainRecord> {
  return hosts.alpha.domains.mine(ID);
}

function copyAhead(): Promise<void> {
  return replication.copyAhead("web", { host: "beta", name: "beta" });
}

/** No guest runs here, so the files need their identities to be trusted. */
async function closeDisks(): Promise<void> {
  const { metadata, domains } = hosts.alpha;
  await metadata.journal.commit({ vbds: await domains.vbds.identify(await record()) });
}

async function restart(meanwhile?: () => Promise<unknown>): Promise<void> {
  await replication.lacking.closeAll();
  await closeDisks();
  await meanwhile?.();
  newDaemon();
  await replication.lacking.resume();
  await hosts.openDisks();
}

async function nextGeneration(): Promise<void> {
  const { metadata, domains } = hosts.alpha;
  await closeDisks();
  const domain = await record().then((known) => ({ ...known, generation: known.generation + 1 }));
  await domains.vbds.startGeneration(domain, await domains.vbds.vbdsOf(domain));
  await metadata.journal.commit({ domain });
}

/** Alpha plays both the source and the destination. */
async function arrive(meanwhile?: () => Promise<unknown>): Promise<void> {
  const lacks = await replication.lacking.lacks(await record(), hosts.copies.generation.written());
  await nextGeneration();
  newDaemon();
  await replication.lacking.expect(await record())(lacks);
  await meanwhile?.();
  await hosts.openDisks();
}

/** Returns the blocks of the first disk that alpha says beta lacks. */
async function lacking(): Promise<number[] | undefined> {
  const { exact } = await hosts.points.held(ID);
  const since = await replication.since(await record(), "beta", exact!, hosts.copies.generation.written());
  return since && [...since[0]!];
}

async function expectEqualAfterPoint(): Promise<void> {
  await copyAhead();
  expect(Buffer.concat(hosts.beta.disks()).equals(Buffer.concat(hosts.alpha.disks()))).toBe(true);
}

async function writeUnderEarlierRelease(): Promise<void> {
  await hosts.openDisks();
  await hosts.write(0, 1, 9);
  await closeDisks();
}

describe.each([
  ["a restart", restart],
  ["an arrival", arrive],
])("after %s", (_, change) => {
  test("the replica lacks the writes from before and after it, also after more of both", async () => {
    for (const [index, step] of [change, restart, arrive, arrive].entries()) {
      await step();
      await hosts.write(0, 3 + index, 3);
    }
    expect(await lacking()).toEqual([2, 3, 4, 5, 6]);
    await expectEqualAfterPoint();
  });

  test("the next point sends these blocks without comparing", async () => {
    await change();
    // A comparison would skip this block, which has its old contents.
    await hosts.write(0, 1, 1);
    await replication.protect("web", { host: "beta", name: "beta", everyMs: 3_600_000, keep: 9 });
    await expectEqualAfterPoint();
    expect((await hosts.points.list(ID)).at(-1)?.bytes).toBe(2 * 4096);
  });

  const doubts: Record<string, () => Promise<unknown>> = {
    "an adoption": nextGeneration,
    "a restore of a disk": async () => {
      const [vbd] = await hosts.alpha.domains.vbds.vbdsOf(await record());
      await hosts.alpha.metadata.journal.commit({ vbds: [{ ...vbd!, exportToken: "restored" }] });
    },
    "damage to the stored sets": async () => {
      const path = [hosts.alpha.paths.lacksAtStop, hosts.alpha.paths.lacks(ID)].find(existsSync)!;
      writeFileSync(path, readFileSync(path, "utf8").replace('"blocks":["', '"blocks":["AAAA'));
    },
  };
  test.each(Object.keys(doubts))("%s voids the sets", async (doubt) => {
    await change(doubts[doubt]);
    expect(await lacking()).toBeUndefined();
    await expectEqualAfterPoint();
  });

  test.each([
    ["the VM's disk", "alpha"],
    ["the replica", "beta"],
  ] as const)("another program's write to %s is found", async (_, host) => {
    await change(async () => writeFileSync(hosts[host].paths.vbdFile(ID, "root"), "foreign", { flag: "r+" }));
    await expectEqualAfterPoint();
  });

  test("a write under an earlier release is found", async () => {
    await change(writeUnderEarlierRelease);
    await expectEqualAfterPoint();
  });

  test("a write before a kill of the daemon is found", async () => {
    await change();
    await hosts.write(0, 1, 9);
    expect(existsSync(hosts.alpha.paths.lacksAtStop)).toBe(false);
    newDaemon();
    await replication.lacking.resume();
    await hosts.openDisks();
    await expectEqualAfterPoint();
  });

  test("a disk that grows is compared", async () => {
    await change();
    await closeDisks();
    writeFileSync(hosts.alpha.paths.vbdFile(ID, "root"), Buffer.alloc(8192, 7), { flag: "a" });
    await hosts.alpha.domains.fit(await record());
    await hosts.openDisks();
    expect(await lacking()).toBeUndefined();
    await expectEqualAfterPoint();
  });
});

test("disks that were abandoned leave no sets for the next daemon", async () => {
  await restart();
  await hosts.alpha.domains.vbds.abandon(await record(), "its guest ended");
  await replication.lacking.closeAll();
  expect(existsSync(hosts.alpha.paths.lacksAtStop)).toBe(false);
});

test("untracked writes from before the point do not matter after a restart", async () => {
  await hosts.alpha.domains.vbds.abandon(await record(), "its guest ended");
  await hosts.openDisks();
  await copyAhead();
  await hosts.write(0, 5, 5);
  await restart();
  expect(await lacking()).toEqual([5]);
});

test("a copy ahead starts no schedule, and keeps one that there is", async () => {
  const stored = async () => (await hosts.alpha.metadata.replications.list(ID)).map(({ everyMs }) => everyMs);
  expect([await stored(), replication.look(ID)]).toEqual([[undefined], []]);
  await replication.protect("web", { host: "beta", name: "beta", everyMs: 3_600_000 });
  await expectEqualAfterPoint();
  expect(await stored()).toEqual([3_600_000]);
});

test("a copy ahead that is cancelled says so", async () => {
  const ended = AbortSignal.abort(new Error("cancelled"));
  await expect(replication.copyAhead("web", { host: "beta", name: "beta", ended })).rejects.toThrow(
    "cancelled",
  );
  await expectEqualAfterPoint();
});
