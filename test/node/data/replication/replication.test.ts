/** Tests when a host sends points of its domains, and what `protect` refuses. */

import { rmSync } from "node:fs";
import { afterEach, beforeEach, expect, onTestFinished, test } from "vitest";
import { snapshotRunning } from "../../../../node/data/backup/own-snapshot.ts";
import { filesIn, removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { Replication } from "../../../../node/data/replication/replication.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { ID, TwoHosts } from "./two-hosts.ts";

let hosts: TwoHosts;
let replication: Replication;
let aheadMs = 0;
const clock = { ...systemClock, nowMs: () => systemClock.nowMs() + aheadMs };

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  replication = newReplication();
});
afterEach(async () => {
  await replication.stop();
  await hosts.stop();
});

function newReplication(): Replication {
  return new Replication({
    ...hosts.alpha.parts,
    changed: () => {},
    clock,
    pointsOf: () => hosts.points.held(ID),
  });
}

function protect(everyMs: number) {
  return replication.protect("web", { host: "beta", name: "beta", everyMs });
}

function look() {
  return replication.look(ID)[0];
}

/** Turns the domain off, protects it, and waits for its last point. */
async function protectOff(): Promise<void> {
  const { domains, metadata } = hosts.alpha;
  await hosts.write(0, 0, 1);
  const record = (await metadata.domains.get(ID))!;
  await metadata.journal.commit({
    domain: { ...record, state: "stopped" },
    vbds: await domains.vbds.identify(record),
  });
  await protect(20);
  await expect.poll(() => look()?.isLast).toBe(true);
}

test.each(["an hour", "`protect`"])(
  "a lost copy of a domain that is off is made again after %s",
  async (when) => {
    await protectOff();
    await hosts.alpha.domains.jobs.run({ id: ID }, "change", () => hosts.points.stop());
    await protect(20);
    await replication.catchUp(ID);
    expect(look()).toMatchObject({ isLast: true, point: { number: 1 } });
    await hosts.alpha.domains.jobs.run({ id: ID }, "change", async () =>
      rmSync(hosts.beta.paths.vbdFile(ID, "root")),
    );
    if (when === "an hour") aheadMs += 3_600_000;
    else await protect(20);
    await expect.poll(look).toMatchObject({ isLast: true, point: { number: 2 } });
    expect(hosts.beta.disks()[0]!.equals(hosts.alpha.disks()[0]!)).toBe(true);
  },
);

test("points follow one another, also after a restart of the daemon", async () => {
  await protect(20);
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(2);
  await replication.stop();
  const { number } = look()!.point!;
  replication = newReplication();
  await replication.start();
  expect(look()).toMatchObject({ host: "beta", everyMs: 20, point: { generation: 3, number } });
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(number);
});

test("no point is taken while the domain's disks are needed for something else", async () => {
  await protect(20);
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(0);
  let began = 0;
  await hosts.alpha.domains.jobs.run({ id: ID }, "change", async () => {
    // Waits until the last session has ended on beta, too.
    await hosts.points.stop();
    hosts.beta.steps.on = () => {
      began += 1;
      return undefined;
    };
    // Several points were due in this time.
    await new Promise((resolve) => setTimeout(resolve, 300));
    expect(began).toBe(0);
  });
  await expect.poll(() => began).toBeGreaterThan(0);
});

test("a point that is being sent ends when the domain's disks are needed, and the next one is whole", async () => {
  const sending = Promise.withResolvers<void>();
  await hosts.write(0, 1, 1);
  hosts.alpha.steps.on = (step) => {
    if (step === "source-point-sending") sending.resolve();
    return undefined;
  };
  await replication.protect("web", {
    host: "beta",
    name: "beta",
    everyMs: 60_000,
    bandwidth: [{ bytesPerSecond: 1 }],
  });
  await sending.promise;
  await hosts.alpha.domains.jobs.run({ id: ID }, "change", async () => expect(look()?.point).toBeUndefined());
  await replication.protect("web", { host: "beta", name: "beta", everyMs: 20, bandwidth: [] });
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(0);
});

test("while the domain migrates there are no points, and `show` says why", async () => {
  hosts.alpha.domains.jobs.migrationOf = () => "m";
  await protect(20);
  await expect.poll(() => look()?.problem).toBe("the VM is being migrated");
  expect(look()).not.toHaveProperty("point");
  hosts.alpha.domains.jobs.migrationOf = () => undefined;
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(0);
  expect(look()).not.toHaveProperty("problem");
});

test("after `--off` no more points come, also after a restart", async () => {
  await protect(20);
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(0);
  expect(await replication.unprotect("web", undefined)).toEqual(["beta"]);
  expect(replication.look(ID)).toEqual([]);
  await replication.stop();
  replication = newReplication();
  await replication.start();
  expect(replication.look(ID)).toEqual([]);
  // Beta still has its copy, so alpha has to ask it before the domain runs here after a failure.
  expect(await hosts.alpha.metadata.replications.list()).toMatchObject([{ host: "beta" }]);
});

test("the domain's own host cannot keep its replica", async () => {
  replication = newReplication();
  await expect(replication.protect("web", { host: "alpha", name: "alpha", everyMs: 20 })).rejects.toThrow(
    "name another host",
  );
});

test("a domain that was purged gets no more points", async () => {
  await protect(20);
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(0);
  await hosts.alpha.domains.jobs.run({ id: ID }, "change", () =>
    hosts.alpha.metadata.domains.remove(ID, { sync: true }),
  );
  await expect.poll(() => replication.look(ID)).toEqual([]);
  expect(await hosts.alpha.metadata.replications.list()).toEqual([]);
});

test.each(["--off", "a release"])(
  "after %s, the copy's host offers its older points to `purge`",
  async (how) => {
    await replication.protect("web", { host: "beta", name: "beta", everyMs: 20, keep: 2 });
    await expect.poll(() => look()?.point?.number).toBeGreaterThan(1);
    expect(filesIn(await hosts.points.leftOver())).toEqual([]);
    const remove = () => hosts.alpha.metadata.domains.remove(ID, { sync: true });
    if (how === "--off") await replication.unprotect("web", "beta");
    else await hosts.alpha.domains.jobs.run({ id: ID }, "change", () => replication.removing(ID, remove));
    // A point that was being sent at that moment is offered, too.
    const older = async () =>
      filesIn(await hosts.points.leftOver()).filter(({ reason }) => !reason.includes("incomplete"));
    await expect.poll(older).toHaveLength(2);
    await hosts.points.stop();
    await removeItems(await hosts.points.leftOver(), ID);
    expect(await hosts.points.list(ID)).toHaveLength(1);
  },
);

test("a replica behind a slow link holds up neither another replica's points nor its last one", async () => {
  const { points } = await hosts.startGamma();
  onTestFinished(() => points.stop());
  await hosts.write(0, 1, 1);
  const bandwidth = [{ bytesPerSecond: 1 }];
  await replication.protect("web", { host: "gamma", name: "gamma", everyMs: 3_600_000, bandwidth });
  await expect.poll(() => look()?.leftBytes).toBe(4096);
  await protect(20);
  await expect.poll(() => replication.look(ID)[1]?.point?.number).toBeGreaterThan(3);
  await replication.unprotect("web", "beta");
  // Neither `protect` nor `--off` for beta has interrupted gamma's first copy.
  expect(look()).toEqual({ host: "gamma", everyMs: 3_600_000, bandwidth, leftBytes: 4096 });
});

test("points go on during backups, each backup keeps its instant, and all end when the disks are needed", async () => {
  const domain = (await hosts.alpha.metadata.domains.get(ID))!;
  const ends: string[] = [];
  const backUp = async (since?: string) => {
    const onEnd = async (reason: string): Promise<void> => {
      ends.push(reason);
      await snapshot.close();
    };
    const snapshot = await snapshotRunning(hosts.alpha.parts, domain, { since, onEnd });
    return snapshot;
  };
  await hosts.write(0, 1, 1);
  const first = await backUp();
  await hosts.write(0, 1, 2);
  await protect(20);
  await expect.poll(() => look()?.point?.number).toBeGreaterThan(2);
  const second = await backUp(first.name);
  expect(second.changed?.map((blocks) => [...blocks])).toEqual([[1], []]);
  await hosts.write(0, 1, 3);
  await expect.poll(() => hosts.beta.disks()[0]![4096]).toBe(3);
  await replication.unprotect("web", undefined);
  const bytes = Buffer.alloc(2);
  for (const [at, { vbds }] of [first, second].entries())
    await vbds[0]!.store.read(4096, bytes.subarray(at, at + 1));
  expect([...bytes, ...ends]).toEqual([1, 2]);
  await hosts.alpha.domains.jobs.run({ id: ID }, "change", async () => expect(ends).toHaveLength(2));
});
