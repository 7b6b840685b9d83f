/** Tests the older points of a copy: which ones stay, how they are read, and how the copy goes back to one. */

import { hash } from "node:crypto";
import { copyFileSync, readdirSync, readFileSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { identified } from "../../../../node/data/domains/vbd-identity.ts";
import type { PinnedPoint } from "../../../../node/data/replication/point-pins.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { ID, type Snapshot, TwoHosts } from "./two-hosts.ts";

let hosts: TwoHosts;
/** The domain's disks at each point, by the point's name. */
let wholes: Map<string, string[]>;

beforeEach(async () => {
  hosts = new TwoHosts();
  wholes = new Map();
  await hosts.start();
});
afterEach(() => hosts.stop());

/** Sends points. Each one overwrites a block of the one before, and writes a new one. */
async function send(count: number, keep: number): Promise<void> {
  for (let left = count; left > 0; left--) {
    const number = wholes.size + 1;
    await hosts.write(0, 0, number);
    await hosts.write(number % 2, number, 100 + number);
    wholes.set(`3.${number}`, digests(hosts.alpha.disks()));
    await hosts.send({ keep });
  }
  // Waits until the session has ended on beta, too.
  await hosts.points.stop();
}

function digests(disks: readonly Buffer[]): string[] {
  return disks.map((disk) => hash("sha1", disk));
}

async function names(): Promise<string[]> {
  return (await hosts.points.list(ID)).map(({ name }) => name);
}

function undoFiles(): string[] {
  const folder = hosts.beta.paths.domainFolder(ID);
  return readdirSync(folder).flatMap((name) => (name.includes(".undo-") ? [join(folder, name)] : []));
}

function contentsOf({ vbds }: PinnedPoint): string[] {
  return vbds.map(({ path, segments }) => {
    const disk = readFileSync(path);
    for (const segment of segments().toReversed())
      for (const run of segment.blocks.runs())
        segment.read(
          run,
          disk.subarray(run.start * BLOCK_SIZE_BYTES, (run.start + run.count) * BLOCK_SIZE_BYTES),
        );
    return hash("sha1", disk);
  });
}

function goBackTo(name: string): Promise<unknown> {
  return hosts.points.fromWhole(ID, () => hosts.points.goBackTo(ID, name));
}

const onEnd = async (): Promise<void> => undefined;

test("a copy keeps as many points as the schedule says, and each reads as the disks were", async () => {
  await send(5, 3);
  expect(await names()).toEqual(["3.5", "3.4", "3.3"]);
  expect(undoFiles()).toHaveLength(4);
  for (const point of await names()) {
    const pin = await hosts.points.pin(ID, { point, onEnd });
    expect(contentsOf(pin), point).toEqual(wholes.get(point));
    await pin.release();
  }
  await expect(hosts.points.pin(ID, { point: "3.2", onEnd })).rejects.toThrow(
    "beta has no point 3.2 of web; it has 3.5, 3.4, 3.3",
  );
  await expect(hosts.points.refuseToLose({ id: ID, name: "web" })).rejects.toThrow(
    "beta keeps 2 older points",
  );
  expect(await hosts.points.leftOver()).toEqual([]);
  await send(1, 1);
  expect(await names()).toEqual(["3.6"]);
  expect(undoFiles()).toEqual([]);
  await hosts.points.refuseToLose({ id: ID, name: "web" });
});

test("a point that is being read stays, with one log for all dropped points, until the copy is needed", async () => {
  await send(1, 1);
  const ends: string[] = [];
  const pin = await hosts.points.pin(ID, { onEnd: async (reason) => void ends.push(reason) });
  hosts.beta.steps.on = () => void expect(contentsOf(pin)).toEqual(wholes.get("3.1"));
  await send(4, 1);
  hosts.beta.steps.on = () => undefined;
  expect(await names()).toEqual(["3.5", "3.1"]);
  expect(pin.vbds.map(({ segments }) => segments().length)).toEqual([1, 1]);
  expect(contentsOf(pin)).toEqual(wholes.get("3.1"));
  // A reader is no reason to refuse a migration.
  await hosts.points.refuseToLose({ id: ID, name: "web" });
  await hosts.points.settle(ID);
  expect(ends).toHaveLength(1);
  expect(() => contentsOf(pin)).toThrow("not kept for this reader");
  await send(1, 1);
  expect(await names()).toEqual(["3.6"]);
});

test("a copy goes back to an older point, and is at some point after a kill at every step", async () => {
  await send(4, 4);
  const snapshots: Snapshot[] = [];
  hosts.beta.steps.on = (step) => void snapshots.push(hosts.snapshot(step));
  await goBackTo("3.2");
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.2"));
  expect(await names()).toEqual(["3.2", "3.1"]);
  const found = new Set<string>();
  for (const snapshot of snapshots) {
    await hosts.startBeta(snapshot);
    await hosts.points.settle(ID);
    const [newest] = await names();
    found.add(newest!);
    expect(digests(hosts.beta.disks()), newest).toEqual(wholes.get(newest!));
    await goBackTo("3.1");
    expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.1"));
  }
  expect([...found]).toEqual(["3.4", "3.3", "3.2"]);
  // The source must not go on from what it knew.
  await send(1, 1);
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.5"));
});

test("a copy keeps its points if its daemon is killed while it undoes a point that a lost link has cut short", async () => {
  await send(2, 3);
  for (const vbd of [0, 1]) await hosts.write(vbd, 7, 70);
  let arrived = 0;
  hosts.beta.steps.on = (step) =>
    void (step === "destination-point-arriving" && ++arrived === 2 && hosts.cutLink());
  await expect(hosts.send({ keep: 3 })).rejects.toThrow();
  await hosts.points.stop();
  // The second write to the journal would say that the copy is whole again.
  let writes = 0;
  hosts.beta.steps.on = () => (++writes === 2 ? "kill" : undefined);
  void hosts.points.settle(ID);
  await expect.poll(() => writes).toBe(2);
  await hosts.startBeta();
  await hosts.send({ keep: 3 });
  expect(await names()).toEqual(["3.4", "3.2", "3.1"]);
});

test("a damaged log is noticed before the copy changes, and points behind a deleted log are not listed", async () => {
  await send(2, 3);
  const oldest = undoFiles();
  await send(1, 3);
  for (const file of oldest) truncateSync(file, 0);
  await expect(goBackTo("3.1")).rejects.toMatchObject({ code: "STORAGE_CORRUPT" });
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.3"));
  for (const file of undoFiles()) if (!oldest.includes(file)) rmSync(file);
  expect(await names()).toEqual(["3.3"]);
});

test("a migration may rely on a copy that went back after a lost link, but not after a kill", async () => {
  await send(1, 1);
  const { point } = hosts.protection;
  await hosts.write(0, 9, 90);
  hosts.beta.steps.on = (step) => void (step === "destination-point-arriving" && hosts.cutLink());
  await expect(hosts.send()).rejects.toThrow();
  let killed: Snapshot | undefined;
  expect(await hosts.points.settle(ID)).toEqual(point);
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.1"));
  expect([...hosts.copies.since("beta", point)![0]!.runs()]).toEqual([{ start: 9, count: 1 }]);
  hosts.beta.steps.on = (step) => {
    if (step === "destination-point-before-whole") killed = hosts.snapshot(step);
    return undefined;
  };
  await hosts.send();
  await hosts.points.stop();
  await hosts.startBeta(killed);
  expect(await hosts.points.settle(ID)).toBeUndefined();
  expect(await hosts.points.settle(ID)).toBeUndefined();
  expect(await names()).toEqual(["3.1"]);
});

/** Gives the domain on alpha these vbds. A new one has the data of the vbd "data". */
async function setVbds(wanted: readonly string[]): Promise<void> {
  const { domains, metadata, paths } = hosts.alpha;
  const before = (await metadata.domains.get(ID))!;
  const known = await domains.vbds.identify(before);
  const vbds = [];
  for (const name of wanted) {
    const path = paths.vbdFile(ID, name);
    if (known.every((vbd) => vbd.name !== name)) copyFileSync(paths.vbdFile(ID, "data"), path);
    vbds.push(await identified({ ...known[0]!, name, path, exportToken: name }));
  }
  const domain = { ...before, vbds: vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes })) };
  await metadata.journal.commit({ domain, vbds });
  await domains.vbds.startGeneration(domain, vbds);
  await hosts.openDisks();
}

/** Begins a point, and cuts the link when its first blocks arrive. */
async function cutShort(): Promise<void> {
  await hosts.write(0, 9, 90);
  hosts.beta.steps.on = (step) => void (step === "destination-point-arriving" && hosts.cutLink());
  await expect(hosts.send({ keep: 3 })).rejects.toThrow();
  await hosts.points.stop();
  hosts.beta.steps.on = () => undefined;
}

test.each([
  { change: "renamed", vbds: ["root", "archive"], kept: [] },
  { change: "added", vbds: ["root", "data", "archive"], kept: ["3.2", "3.1"] },
  { change: "removed", vbds: ["root"], kept: ["3.2", "3.1"] },
])("after a vbd was $change, the copy keeps the points $kept", async ({ vbds, kept }) => {
  await send(2, 3);
  await setVbds(vbds);
  await cutShort();
  expect(await names()).toEqual(kept);
  await hosts.send({ keep: 3 });
  expect(await names()).toEqual(["3.4", ...kept]);
});

test.each([
  { what: "nothing", label: "whole" },
  { what: "a write by another program", label: "unknown" },
  { what: "a kill and a second attempt", label: "unknown" },
])("a replica that goes back from its first point after $what is $label", async ({ what, label }) => {
  await send(1, 1);
  // Makes the copy a replica, as a migration leaves it.
  const replica = { domain: ID, host: "beta", generation: 2, updatedAt: 1, state: "whole" } as const;
  await hosts.beta.metadata.replicas.put(replica, { sync: true });
  let killed: Snapshot | undefined;
  if (what.includes("kill")) {
    hosts.beta.steps.on = (step) => {
      if (step === "destination-point-before-whole") killed = hosts.snapshot(step);
      return undefined;
    };
    await send(1, 1);
    await hosts.startBeta(killed);
  }
  await cutShort();
  if (what.includes("write")) writeFileSync(hosts.beta.paths.vbdFile(ID, "root"), "x", { flag: "r+" });
  await hosts.points.settle(ID);
  expect(await hosts.beta.metadata.replicas.get(ID, "beta")).toMatchObject({ state: label, generation: 2 });
  expect(await names()).toEqual(["2.end"]);
});

test("a former owner whose file has gone gets all blocks, not only those that either host wrote", async () => {
  await send(1, 1);
  // Alpha has adopted the domain from this point of beta, and neither host has written since.
  const { alpha, beta, protection } = hosts;
  const point = protection.point!;
  const domain = (await alpha.metadata.domains.get(ID))!;
  const vbds = await alpha.domains.vbds.identify(domain);
  const adopted = { ...domain, generation: 4 };
  const origin = { generation: 4, source: "beta", point };
  const terms = { domain: ID, owner: "alpha", generation: 4, schedules: [], origin };
  await alpha.metadata.journal.commit({ domain: adopted, vbds, terms });
  await alpha.domains.vbds.startGeneration(adopted, vbds);
  await hosts.openDisks();
  const none = { blockCount: 64, bitmap: Buffer.from(new BlockBitmap(64).encode()).toString("base64") };
  const ownBlocks = { since: point, isTight: true, blocks: [none, none] };
  const kept = (await beta.metadata.keptPoints.get(ID))!;
  await beta.metadata.journal.commit({ keptPoints: { ...kept, ownBlocks } });
  rmSync(beta.paths.vbdFile(ID, "root"));
  await hosts.send();
  expect(digests(beta.disks())).toEqual(digests(alpha.disks()));
});

test.each([
  { what: "no change", kept: ["3.3", "3.2", "3.1"] },
  { what: "a changed block", kept: ["3.3"] },
])("after a reboot, a copy on a device with $what is compared, and has $kept", async ({ what, kept }) => {
  await send(2, 3);
  const { metadata, paths } = hosts.beta;
  // The identity of a device has the count of its writes, and the boot in which they were counted.
  const taken = { bootId: "an earlier boot", sectors: 8 };
  const vbds = (await metadata.vbds.list(ID)).map((vbd) => ({
    ...vbd,
    identity: { ...vbd.identity, taken },
  }));
  await metadata.journal.commit({ vbds });
  if (what !== "no change") writeFileSync(paths.vbdFile(ID, "data"), "x", { flag: "r+" });
  const [before] = hosts.protection.state!.split("@");
  await send(1, 3);
  expect(hosts.protection.state).not.toContain(before);
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.3"));
  expect(await names()).toEqual(kept);
});
