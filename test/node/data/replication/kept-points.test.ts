/** Tests the older points of a copy: which ones stay, how they are read, and how the copy goes back to one. */

import { execFileSync } from "node:child_process";
import { hash, randomUUID } from "node:crypto";
import fs, {
  chmodSync,
  copyFileSync,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, describe, expect, onTestFinished, test, vi } from "vitest";
import { filesIn, removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { setAsideFolders } from "../../../../node/data/domains/copies/undo-files.ts";
import { identified } from "../../../../node/data/domains/disks/vbd-identity.ts";
import type { PinnedPoint } from "../../../../node/data/replicas/point-pins.ts";
import { tellSchedules } from "../../../../node/data/replication/keeper-requests.ts";
import { checkedJson, parseCheckedJson } from "../../../../node/system/checked-json.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { ID, type Snapshot, TwoHosts } from "./two-hosts.ts";

/** A reserve that leaves no spare space. */
const FULL = Number.MAX_SAFE_INTEGER;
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
  hosts.beta.limits.freeBytesMin = FULL;
  await expect(hosts.points.refuseToLose({ id: ID })).rejects.toThrow("beta keeps 2 older points");
  hosts.beta.limits.freeBytesMin = 1;
  expect(filesIn(await hosts.points.leftOver())).toEqual([]);
  await send(1, 1);
  expect(await names()).toEqual(["3.6"]);
  expect(undoFiles()).toEqual([]);
  hosts.beta.limits.freeBytesMin = FULL;
  await hosts.points.refuseToLose({ id: ID });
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
  hosts.beta.limits.freeBytesMin = FULL;
  await hosts.points.refuseToLose({ id: ID });
  hosts.beta.limits.freeBytesMin = 1;
  await hosts.points.settle(ID);
  expect(ends).toHaveLength(1);
  expect(() => contentsOf(pin)).toThrow("no longer available for reading");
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

test.each([
  ["a wrong byte in a block", (bytes: Buffer) => bytes.fill(77, 5000, 5001)],
  ["a wrong byte in a header", (bytes: Buffer) => bytes.fill(77, 30, 31)],
  ["lost its end", (bytes: Buffer) => bytes.subarray(0, 5000)],
])("a point whose log has %s is not read, and the newer points are", async (_, damage) => {
  await send(2, 3);
  const file = undoFiles().find((each) => readFileSync(each).length > 0)!;
  await send(1, 3);
  writeFileSync(file, damage(readFileSync(file)));
  const pin = (point: string) => hosts.points.pin(ID, { point, onEnd: async () => {} });
  await expect(pin("3.1")).rejects.toMatchObject({ code: "POINT_DAMAGED" });
  const newer = await pin("3.2");
  expect(contentsOf(newer)).toEqual(wholes.get("3.2"));
  await newer.release();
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
  expect([...hosts.copies.lacks.since("beta", point)![0]!.runs()]).toEqual([{ start: 9, count: 1 }]);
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
  { change: "renamed", vbds: ["root", "archive"], kept: [], aside: ["3.2", "3.1"] },
  { change: "added", vbds: ["root", "data", "archive"], kept: ["3.2", "3.1"], aside: [] },
  { change: "removed", vbds: ["root"], kept: [], aside: ["3.2", "3.1"] },
])(
  "after a vbd was $change, the copy keeps the points $kept, and sets $aside aside",
  async ({ vbds, kept, aside }) => {
    await send(2, 3);
    await setVbds(vbds);
    await cutShort();
    expect(await names()).toEqual(["3.2", "3.1"]);
    await hosts.send({ keep: 3 });
    expect(await names()).toEqual(["3.4", ...kept]);
    await expectSetAside(aside);
  },
);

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

function tell(schedule: { everyMs?: number; keep?: number }): Promise<void> {
  const schedules = [{ host: "beta", ...schedule }];
  return tellSchedules(hosts.alpha.parts, "beta", { domain: ID, generation: 3, schedules });
}

test("on a full disk, a smaller `keep` frees space without a new point", async () => {
  await send(4, 4);
  hosts.beta.limits.freeBytesMin = FULL;
  await hosts.write(0, 9, 90);
  await expect(hosts.send({ keep: 3 })).rejects.toMatchObject({ code: "DESTINATION_FULL" });
  expect(await names()).toEqual(["3.4", "3.3", "3.2"]);
  await hosts.points.stop();
  await tell({ everyMs: 60_000, keep: 2 });
  expect(await names()).toEqual(["3.4", "3.3"]);
  // Two logs lead back from the point that was cut short, and two to 3.3.
  expect(undoFiles()).toHaveLength(4);
  await tell({});
  expect(filesIn(await hosts.points.leftOver())).toHaveLength(4);
  await removeItems(await hosts.points.leftOver(), ID);
  expect([await names(), undoFiles()]).toEqual([["3.4"], []]);
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.4"));
});

test("a smaller `keep` spares the undo logs of a point that is just beginning", async () => {
  await send(5, 5);
  const { fdatasync } = fs;
  // The first sync is that of a new undo log, which no record names yet.
  const spy = vi.spyOn(fs, "fdatasync").mockImplementationOnce((fd, done) => {
    void tell({ everyMs: 60_000, keep: 4 }).then(() => fdatasync(fd, done));
  });
  syncBuiltinESMExports();
  onTestFinished(() => {
    spy.mockRestore();
    syncBuiltinESMExports();
  });
  await send(1, 4);
  expect(await names()).toEqual(["3.6", "3.5", "3.4", "3.3"]);
});

test("`purge` deletes a first copy that was cut short, once its protection has ended", async () => {
  await cutShort();
  expect(filesIn(await hosts.points.leftOver())).toEqual([]);
  await tell({});
  const files = filesIn(await hosts.points.leftOver()).map(({ path }) => path);
  expect(files).toEqual(["root", "data"].map((name) => hosts.beta.paths.vbdFile(ID, name)));
  await removeItems(await hosts.points.leftOver(), ID);
  expect(files.filter(existsSync)).toEqual([]);
});

/** Sends point 3.1, and marks it as beta's own end. */
async function keepOwnEnd(): Promise<void> {
  await send(1, 1);
  const { metadata } = hosts.beta;
  const kept = (await metadata.keptPoints.get(ID))!;
  const newest = { ...kept.newest, ownEndUntilMs: Date.now() + 3_600_000 };
  await metadata.journal.commit({ keptPoints: { ...kept, newest } });
}

test("an own end survives a point that begins to arrive just before its host is fenced", async () => {
  await keepOwnEnd();
  const { journal, domains, replicas } = hosts.beta.metadata;
  const [domain, label] = [(await domains.get(ID))!, (await replicas.get(ID, "beta"))!];
  await journal.commit({
    domain: { ...domain, owner: "beta", generation: 4 },
    replicas: [{ ...label, updatedAt: 1 }],
  });
  const { metadata } = hosts.alpha;
  await metadata.journal.commit({ domain: { ...(await metadata.domains.get(ID))!, generation: 5 } });
  const get = replicas.get.bind(replicas);
  const fence = () => {
    replicas.get = get;
    return journal.commit({ domain: { ...domain, generation: 5 }, replicas: [label] });
  };
  // The fence is stored when the reception has just found that there is no point.
  replicas.get = (...asked) => get(...asked).finally(fence);
  await hosts.write(0, 9, 90);
  await hosts.send().catch((error) => {
    expect(error).toMatchObject({ code: "NOT_OWNER" });
    return fence();
  });
  await send(1, 1);
  expect(await names()).toContain("3.1");
});

test("`purge` deletes an own end that is the only point, and the next point makes a new replica", async () => {
  await keepOwnEnd();
  const files = filesIn(await hosts.points.leftOver());
  expect(files).toMatchObject([{ reason: expect.stringContaining("point 3.1, this host's last state") }, {}]);
  expect((await removeItems(await hosts.points.leftOver(), ID)).left).toEqual([]);
  expect(files.filter(({ path }) => existsSync(path))).toEqual([]);
  expect([await names(), filesIn(await hosts.points.leftOver())]).toEqual([[], []]);
  await send(1, 1);
  expect(digests(hosts.beta.disks())).toEqual(wholes.get("3.2"));
});

function writeAsAnotherProgram(): void {
  writeFileSync(hosts.beta.paths.vbdFile(ID, "root"), "x", { flag: "r+" });
}

async function adopt(point?: string, isFailover = false): Promise<string[]> {
  const prepare = () => hosts.points.beforeAdoption({ id: ID, name: "web" }, { point, isFailover });
  return hosts.points.fromWhole(ID, prepare);
}

test.each(["a whole point", "an incomplete recovery point"])(
  "a replica that another program has written to after %s is neither read nor adopted as the point",
  async (when) => {
    await send(2, 3);
    if (when !== "a whole point") await cutShort();
    const reader = await hosts.points.pin(ID, { onEnd });
    await reader.refuseChanged();
    writeAsAnotherProgram();
    const changed = { code: "POINT_CHANGED" };
    await expect(reader.refuseChanged()).rejects.toMatchObject(changed);
    await expect(hosts.points.pin(ID, { onEnd })).rejects.toThrow(
      /another program has changed .*root.raw on beta/,
    );
    await expect(adopt()).rejects.toMatchObject(changed);
    // Undoing the point that was cut short has hidden the write from the files.
    await expect(hosts.points.pin(ID, { point: "3.1", onEnd })).rejects.toMatchObject(changed);
    expect((await hosts.points.held(ID)).points).toMatchObject([{ isChanged: true }, { isChanged: true }]);
    expect(await adopt("3.2")).toContain("its disks have the changes of another program");
    await send(1, 1);
    const repaired = await hosts.points.pin(ID, { onEnd });
    expect([contentsOf(repaired), repaired.warning]).toEqual([wholes.get("3.3"), undefined]);
    await repaired.release();
  },
);

test("the remedy for a changed point promises a repair only until the next point has come", async () => {
  await send(2, 3);
  writeAsAnotherProgram();
  const read = () => hosts.points.pin(ID, { point: "3.2", onEnd });
  await expect(read()).rejects.toMatchObject({ remedy: expect.stringContaining("the next point repairs") });
  await send(1, 3);
  await expect(read()).rejects.toMatchObject({ remedy: expect.stringContaining("`sojourn points ") });
});

test("a replica whose mode alone has changed is read with a warning, and adopted", async () => {
  await send(1, 1);
  chmodSync(hosts.beta.paths.vbdFile(ID, "root"), 0o640);
  const pin = await hosts.points.pin(ID, { onEnd });
  expect(pin.warning).toContain("owner, mode or inode");
  expect(await adopt()).toEqual([]);
});

const OTHER_IDENTITIES: Record<string, (path: string) => void> = {
  chmod: (path) => chmodSync(path, 0o640),
  touch: (path) => utimesSync(path, 1, 1),
  cp: (path) => {
    copyFileSync(path, `${path}.new`);
    renameSync(`${path}.new`, path);
  },
};

test.each(Object.keys(OTHER_IDENTITIES))("%s on a replica drops no point", async (how) => {
  await send(2, 3);
  OTHER_IDENTITIES[how]!(hosts.beta.paths.vbdFile(ID, "root"));
  await send(1, 3);
  expect(await names()).toEqual(["3.3", "3.2", "3.1"]);
  for (const [point, digests] of wholes) {
    const pin = await hosts.points.pin(ID, { point, onEnd });
    expect([contentsOf(pin), pin.warning]).toEqual([digests, undefined]);
    await pin.release();
  }
});

test("`tar` on a replica without checksums drops no point", async () => {
  await send(2, 3);
  await hosts.beta.metadata.journal.commit({ sums: { domain: ID, disks: [] } });
  const [folder, archive] = [hosts.beta.paths.domainFolder(ID), join(hosts.beta.paths.dataDir, "copy.tar")];
  execFileSync("tar", ["--format=gnu", "-cf", archive, "-C", folder, "root.raw"]);
  execFileSync("tar", ["-xf", archive, "-C", folder]);
  await send(1, 3);
  expect(await names()).toEqual(["3.3", "3.2", "3.1"]);
});

test("chmod on a replica with an incomplete recovery point drops no point", async () => {
  await send(2, 3);
  await cutShort();
  chmodSync(hosts.beta.paths.vbdFile(ID, "root"), 0o640);
  await send(1, 3);
  expect((await names()).slice(1)).toEqual(["3.2", "3.1"]);
});

test("a replica whose contents another program has changed loses its points when it is repaired", async () => {
  await send(2, 3);
  writeAsAnotherProgram();
  await send(1, 3);
  expect(await names()).toEqual(["3.3"]);
});

test("an own end that another program has written to stays, and says so for good", async () => {
  await keepOwnEnd();
  writeAsAnotherProgram();
  await expect(hosts.points.pin(ID, { onEnd })).rejects.toMatchObject({
    remedy: expect.stringContaining("--point 3.1"),
  });
  await send(1, 1);
  expect((await hosts.points.list(ID)).map(({ isChanged }) => isChanged)).toEqual([undefined, true]);
  const pin = await hosts.points.pin(ID, { point: "3.1", onEnd });
  expect(pin.warning).toContain("another program has written");
  await pin.release();
});

/** Does what a migration to beta does to its replica: sets points aside, and lets a guest overwrite the disks. */
async function moveToBeta(): Promise<void> {
  const { metadata, paths } = hosts.beta;
  await hosts.points.settle(ID);
  await hosts.points.setAside(ID, new AbortController().signal);
  await metadata.journal.commit({
    domain: { ...(await metadata.domains.get(ID))!, owner: "beta", generation: 4 },
  });
  await hosts.points.changed(ID);
  for (const name of ["root", "data"])
    writeFileSync(paths.vbdFile(ID, name), Buffer.alloc(9000, 255), { flag: "r+" });
}

async function expectSetAside(points: readonly string[]): Promise<void> {
  const { setAside = [] } = await hosts.points.held(ID);
  expect(setAside.map(({ name }) => name)).toEqual(points);
  for (const point of points) {
    const pin = (await hosts.points.pinSetAside(ID, { point, onEnd }))!;
    expect(contentsOf(pin), point).toEqual(wholes.get(point));
    // A maintenance waits for these VMs.
    expect(hosts.beta.domains.jobs.pinned()).toEqual([ID]);
    await pin.release();
    expect(hosts.beta.domains.jobs.pinned()).toEqual([]);
  }
}

test("older points are set aside for a VM that comes, outlast a restart, and go with `purge`", async () => {
  await send(4, 3);
  await cutShort();
  await moveToBeta();
  await hosts.startBeta();
  expect([await names(), undoFiles()]).toEqual([[], []]);
  await expectSetAside(["3.4", "3.3", "3.2"]);
  expect(filesIn(await hosts.points.leftOver())).toMatchObject([
    { reason: expect.stringContaining("points 3.2 to 3.4") },
  ]);
  const ends: string[] = [];
  await hosts.points.pinSetAside(ID, { point: "3.2", onEnd: async (reason) => void ends.push(reason) });
  await removeItems(await hosts.points.leftOver(), ID);
  expect([ends, await setAsideFolders(hosts.beta.paths, ID)]).toEqual([["the point was purged"], []]);
});

test("an own end is set aside as plain images, once, however often a migration is tried", async () => {
  await keepOwnEnd();
  await send(2, 1);
  await hosts.points.setAside(ID, new AbortController().signal);
  const folders = await setAsideFolders(hosts.beta.paths, ID);
  await send(1, 1);
  hosts.beta.limits.freeBytesMin = FULL;
  await moveToBeta();
  expect(await setAsideFolders(hosts.beta.paths, ID)).toEqual(folders);
  expect(readdirSync(folders[0]!).sort()).toEqual([
    "data.raw",
    "data.sums",
    "points.json",
    "root.raw",
    "root.sums",
  ]);
  await expectSetAside(["3.1"]);
  expect(filesIn(await hosts.points.leftOver())[0]?.reason).toMatch(/kept until [\d-]+$/);
});

describe.each([
  { change: "removed", vbds: ["root"] },
  { change: "renamed", vbds: ["root", "archive"] },
])("an own end keeps a disk that was $change", ({ vbds }) => {
  test.each([0, 2])("after %i newer points, also when the VM comes", async (newer) => {
    await keepOwnEnd();
    await send(newer, 3);
    await setVbds(vbds);
    await cutShort();
    await hosts.write(0, 0, 77);
    await hosts.send({ keep: 3 });
    await hosts.points.stop();
    await expectSetAside(newer === 0 ? ["3.1"] : ["3.3", "3.2", "3.1"]);
    await hosts.points.setAside(ID, new AbortController().signal);
    const pin = (await hosts.points.pinSetAside(ID, { point: "3.1", onEnd }))!;
    expect(contentsOf(pin)).toEqual(wholes.get("3.1"));
    await pin.release();
  });
});

test("without room for the own end, a point that lacks a disk is refused until `purge` gives that up", async () => {
  await keepOwnEnd();
  await setVbds(["root"]);
  hosts.beta.limits.freeBytesMin = FULL;
  await expect(hosts.send()).rejects.toThrow(/last state.*`sojourn purge web`/);
  hosts.beta.limits.freeBytesMin = 0;
  await hosts.points.stop();
  const pin = await hosts.points.pin(ID, { point: "3.1", onEnd });
  expect(contentsOf(pin)).toEqual(wholes.get("3.1"));
  await pin.release();
  await removeItems(await hosts.points.leftOver(), ID);
  await hosts.send();
  expect(await setAsideFolders(hosts.beta.paths, ID)).toEqual([]);
});

test("an own end that is being read when a disk goes is served from the complete copy", async () => {
  await keepOwnEnd();
  await send(2, 3);
  const ends: string[] = [];
  await hosts.points.pin(ID, { point: "3.1", onEnd: async (reason) => void ends.push(reason) });
  await setVbds(["root"]);
  await hosts.send({ keep: 3 });
  await hosts.points.stop();
  expect(ends).toHaveLength(1);
  await expectSetAside(["3.3", "3.2", "3.1"]);
});

describe("a replica that is at its own end, and lacks a file,", () => {
  const fileOf = (disk: string) => hosts.beta.paths.vbdFile(ID, disk);
  beforeEach(async () => {
    await keepOwnEnd();
    renameSync(fileOf("data"), `${fileOf("data")}.rescued`);
    await hosts.write(0, 0, 77);
  });

  test("takes neither a point nor the VM until the file is back", async () => {
    await expect(hosts.send()).rejects.toThrow(
      /data\.raw is missing; put that file back.*`sojourn purge web`/,
    );
    await hosts.points.stop();
    const refusal = { code: "POINTS_KEPT", remedy: expect.stringContaining("put that file back") };
    await expect(hosts.points.refuseToLose({ id: ID })).rejects.toMatchObject(refusal);
    await expect(hosts.points.setAside(ID, new AbortController().signal)).rejects.toMatchObject(refusal);
    renameSync(`${fileOf("data")}.rescued`, fileOf("data"));
    await send(1, 1);
    const pin = await hosts.points.pin(ID, { point: "3.1", onEnd });
    expect([contentsOf(pin), pin.state.isChanged]).toEqual([wholes.get("3.1"), undefined]);
    await pin.release();
  });

  test("names the same path if that leads to other data, and goes on when the file is back", async () => {
    // Only a path that leaves the data folder can lead to other data.
    const other = join(dirname(hosts.beta.paths.vbds), "other.raw");
    writeFileSync(other, Buffer.alloc(statSync(`${fileOf("data")}.rescued`).size, 0x22));
    symlinkSync(other, fileOf("data"));
    const refusal = /data\.raw leads to other data; put that file back/;
    await expect(hosts.send()).rejects.toThrow(refusal);
    await hosts.points.stop();
    await expect(hosts.points.refuseToLose({ id: ID })).rejects.toThrow("data.raw leads to other data");
    renameSync(`${fileOf("data")}.rescued`, fileOf("data"));
    await send(1, 1);
    const pin = await hosts.points.pin(ID, { point: "3.1", onEnd });
    expect(contentsOf(pin)).toEqual(wholes.get("3.1"));
    await pin.release();
  });

  test.each([
    { after: "`purge`", giveUp: async () => removeItems(await hosts.points.leftOver(), ID) },
    { after: "the loss of its other file", giveUp: () => rmSync(fileOf("root")) },
  ])("is made again after $after", async ({ giveUp }) => {
    await giveUp();
    await hosts.send();
    expect(digests(hosts.beta.disks())).toEqual(digests(hosts.alpha.disks()));
  });
});

test("a replica that has gone on from its own end is made again if it lacks a file", async () => {
  await keepOwnEnd();
  await send(1, 1);
  rmSync(hosts.beta.paths.vbdFile(ID, "data"));
  await send(1, 1);
  expect([await names(), digests(hosts.beta.disks())]).toEqual([["3.3"], wholes.get("3.3")]);
});

test("newer points that are set aside replace older ones, and without room the VM is refused", async () => {
  await send(2, 2);
  await hosts.points.setAside(ID, new AbortController().signal);
  expect(filesIn(await hosts.points.leftOver())[0]?.reason).toMatch(
    / or until enough newer points are set aside here$/,
  );
  await send(2, 2);
  hosts.beta.limits.freeBytesMin = FULL;
  await expect(moveToBeta()).rejects.toThrow(/beta keeps an older point of web.*and only 0/);
  hosts.beta.limits.freeBytesMin = 1;
  await moveToBeta();
  await expectSetAside(["3.4", "3.3"]);
});

test("points of an earlier visit stay while `keep` covers them, and their loss is foretold and named", async () => {
  const visit = () => hosts.points.setAside(ID, new AbortController().signal);
  await send(2, 4);
  await visit();
  // A replica begins anew after a visit of its VM.
  await send(1, 1);
  await send(1, 4);
  expect([await hosts.points.wouldLose(ID), await visit()]).toEqual([undefined, undefined]);
  expect(await setAsideFolders(hosts.beta.paths, ID)).toHaveLength(2);
  await send(1, 1);
  await send(1, 4);
  const lost = { points: ["3.2", "3.1"], reason: expect.stringContaining("--keep 4") };
  expect([await hosts.points.wouldLose(ID), await visit()]).toEqual([lost, lost]);
  await moveToBeta();
  await expectSetAside(["3.6", "3.5", "3.4", "3.3"]);
});

test("a starting daemon deletes points whose time is over, and what a crash has left of a folder", async () => {
  await send(2, 2);
  await moveToBeta();
  const { paths } = hosts.beta;
  const [folder] = await setAsideFolders(paths, ID);
  mkdirSync(join(paths.domainFolder(ID), `points-${randomUUID()}`));
  await hosts.startBeta();
  expect(await setAsideFolders(paths, ID)).toEqual([folder]);
  const manifest = join(folder!, "points.json");
  writeFileSync(
    manifest,
    checkedJson({ ...(parseCheckedJson(readFileSync(manifest, "utf8")) as object), untilMs: Date.now() }),
  );
  await hosts.startBeta();
  expect(await setAsideFolders(paths, ID)).toEqual([]);
});

test("a host that cannot set an own end aside is no candidate for a failover, and keeps it", async () => {
  await keepOwnEnd();
  await send(1, 1);
  expect(await hosts.points.adoptionObstacle(ID)).toBeUndefined();
  hosts.beta.limits.freeBytesMin = FULL;
  expect(await hosts.points.adoptionObstacle(ID)).toMatch(
    /its own last state.*the copy needs.*sojourn purge web/,
  );
  await expect(adopt(undefined, true)).rejects.toMatchObject({ code: "POINTS_KEPT" });
  hosts.beta.limits.freeBytesMin = 1;
  expect(await adopt(undefined, true)).toEqual(["it has set aside its recovery point 3.1"]);
});
