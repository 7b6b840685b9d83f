/** Tests restores of a VM to a recovery point, without daemons, and what its replica gets afterwards. */

import { existsSync, mkdirSync, readFileSync, renameSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { FileNotes } from "../../../../node/data/domains/disks/gate/file-notes.ts";
import type { DataParts } from "../../../../node/data/parts.ts";
import type { Replication } from "../../../../node/data/replication/replication.ts";
import { PendingRestores } from "../../../../node/data/restore/pending-restores.ts";
import { servePoints } from "../../../../node/data/restore/point-source.ts";
import { replacedStates } from "../../../../node/data/restore/replaced-states.ts";
import { planRestore } from "../../../../node/data/restore/restore-plan.ts";
import type { Restores } from "../../../../node/data/restore/restores.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { MemoryHub } from "../../transport/memory-network.ts";
import { ID, PointHost, TwoHosts } from "../replication/two-hosts.ts";

let hosts: TwoHosts;
let replication: Replication;
let restores: Restores;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  await servePoints({ ...hosts.beta.parts, points: hosts.points });
  ({ replication, restores } = hosts.alpha.parts);
});
afterEach(async () => {
  await restores.stop();
  await replication.stop();
  await hosts.stop();
});

/** Sends one point to beta, and leaves the VM without a schedule. */
async function sendPoint(): Promise<void> {
  const before = (await hosts.points.list(ID))[0]?.name;
  await replication.protect("web", { host: "beta", name: "beta", everyMs: 20, keep: 1000 });
  await expect.poll(async () => (await hosts.points.list(ID))[0]?.name).not.toBe(before);
  await replication.catchUp(ID);
  await replication.unprotect("web", "beta");
  await hosts.points.stop();
}

/** Records the end of a guest that has powered off by itself. Its disks stay open, as `noteEnd` leaves them. */
async function powerOff(): Promise<void> {
  const { domains } = hosts.alpha;
  await domains.store({ domain: { ...(await domains.mine(ID)), state: "stopped" } });
}

async function restore(point: string): Promise<void> {
  await restores.open("run", { host: "beta", domain: ID, point });
  await restores.plan("run", { domain: ID });
  await restores.fetch("run");
  await restores.commit("run");
  await restores.end("run");
}

test("after the guest has powered off by itself, a migration and the replica get the restored blocks", async () => {
  await hosts.write(0, 5, 1);
  await sendPoint();
  await hosts.write(0, 5, 2);
  // A QEMU guest's disks are opened anew as it powers off, so that all its writes stay known.
  await hosts.openDisks();
  await sendPoint();
  const { exact } = await hosts.points.held(ID);
  expect(hosts.beta.disks()[0]![5 * 4096]).toBe(2);
  await powerOff();
  await restore("3.1");
  expect(hosts.alpha.disks()[0]![5 * 4096]).toBe(1);

  // A migration sends only these blocks to a replica that is at this point.
  expect.soft(await replication.since(await hosts.alpha.domains.mine(ID), "beta", exact!)).toBeUndefined();
  await sendPoint();
  expect(hosts.beta.disks()[0]![5 * 4096]).toBe(1);
});

/** Leaves a VM that is off with 2 in its first byte, and point 3.1 with 1 there. */
async function changeAfterPoint(): Promise<void> {
  await hosts.write(0, 0, 1);
  await sendPoint();
  await hosts.write(0, 0, 2);
  await powerOff();
}

/** Fails the `number`th write to the journal after the restore's commit, as a full disk does. */
function failJournal(number: number): void {
  let left = Infinity;
  hosts.alpha.steps.on = (step) => {
    if (step === "restore-committed") left = number;
    if (step === "journal" && --left === 0) throw new Error("no space left");
    return undefined;
  };
}

async function rootPath(): Promise<string> {
  return (await hosts.alpha.metadata.vbds.get(ID, "root"))!.path;
}

test("the VM has its restored disk although the disk's new name cannot be stored", async () => {
  await changeAfterPoint();
  failJournal(1);
  await restore("3.1");
  expect(readFileSync(await rootPath())[0]).toBe(1);
});

/** Moves the root disk out of the data folder, and returns its new path. */
async function moveRootToImages(): Promise<string> {
  const { metadata } = hosts.alpha;
  const path = join(hosts.folder, "images", "root.raw");
  mkdirSync(join(hosts.folder, "images"));
  await hosts.alpha.domains.vbds.close(ID);
  renameSync(await rootPath(), path);
  await metadata.journal.commit({ vbds: [{ ...(await metadata.vbds.get(ID, "root"))!, path }] });
  return path;
}

test("a restore that is finished only after a purge leaves the restored disk in its place", async () => {
  await changeAfterPoint();
  const { parts } = hosts.alpha;
  const path = await moveRootToImages();
  // The first two writes store the names of the two disks.
  failJournal(3);
  await restore("3.1");
  await removeItems(await replacedStates(parts), ID);
  await new PendingRestores(parts).settleAll();
  expect(await rootPath()).toBe(path);
  expect(existsSync(path) && readFileSync(path)[0]).toBe(1);
});

/** Commits a restore, and takes the root disk's folder away before the files are moved, as a reboot may. */
async function restoreUnmounted(): Promise<{ path: string; mount(): void }> {
  await changeAfterPoint();
  const path = await moveRootToImages();
  const [images, away] = [join(hosts.folder, "images"), join(hosts.folder, "unmounted")];
  hosts.alpha.steps.on = (step) => {
    if (step === "restore-committed" && !existsSync(away)) renameSync(images, away);
    return undefined;
  };
  await expect(restore("3.1")).rejects.toMatchObject({ code: "RESTORE_UNFINISHED" });
  await restores.end("run");
  await new PendingRestores(hosts.alpha.parts).settleAll();
  await expect(hosts.alpha.domains.start(ID)).rejects.toMatchObject({
    code: "RESTORE_UNFINISHED",
    message: expect.stringContaining(`${path}.restore-`),
  });
  return { path, mount: () => renameSync(away, images) };
}

test("a restore stays unfinished while a disk's folder is not mounted", async () => {
  const { path, mount } = await restoreUnmounted();
  mount();
  await hosts.alpha.domains.unfinishedRestores.get(ID)!.settle();
  expect([await rootPath(), readFileSync(path)[0]]).toEqual([path, 1]);
  expect(hosts.alpha.domains.unfinishedRestores.size).toBe(0);
});

test("another restore replaces an unfinished one whose disk is gone for good", async () => {
  await restoreUnmounted();
  await restore("3.1");
  expect(hosts.alpha.domains.unfinishedRestores.size).toBe(0);
  await new PendingRestores(hosts.alpha.parts).settleAll();
  expect(readFileSync(await rootPath())[0]).toBe(1);
});

/** Leaves the root disk's folder as an empty mount point, and returns a new daemon's parts, which know of that mount. */
async function unmount(path: string, folder: string): Promise<DataParts> {
  const { paths, store } = hosts.alpha;
  await hosts.alpha.domains.vbds.close(ID);
  rmSync(path);
  await new FileNotes(paths, NO_LOG).change(ID, (notes) => {
    notes.mounts = { [path]: folder };
  });
  const options = { dataDir: paths.dataDir, hub: new MemoryHub(), contents: store.durable() };
  return new PointHost("alpha", options).parts;
}

test("a disk whose file system is not mounted gets a new file, which no later mount hides", async () => {
  await changeAfterPoint();
  const state = await restores.open("run", { host: "beta", domain: ID, point: "3.1" });
  const path = await moveRootToImages();
  const parts = await unmount(path, dirname(path));
  const { disks, notes } = await planRestore(parts, { state, target: { domain: ID }, isPoint: true });
  expect(disks[0]!.path).toBe(parts.paths.vbdFile(ID, "root"));
  expect(notes).toEqual([expect.stringContaining(`${dirname(path)} is not mounted`)]);
});

test("a restore is refused if the folder for new files is not mounted", async () => {
  await changeAfterPoint();
  const state = await restores.open("run", { host: "beta", domain: ID, point: "3.1" });
  const { vbds } = hosts.alpha.paths;
  const parts = await unmount(await rootPath(), vbds);
  await expect(planRestore(parts, { state, target: { domain: ID }, isPoint: true })).rejects.toMatchObject({
    code: "RESTORE_REFUSED",
    message: expect.stringContaining(`${vbds} is not mounted`),
  });
});

test("the daemon's start does not wait for the copy into a volume, but the VM does", async () => {
  const { domains, metadata, parts } = hosts.alpha;
  await powerOff();
  const path = await moveRootToImages();
  const vbd = (await metadata.vbds.get(ID, "root"))!;
  const staged = `${parts.paths.vbdFile(ID, "root")}.restore-1`;
  writeFileSync(staged, Buffer.alloc(vbd.sizeBytes, 1));
  await metadata.journal.commit({ vbds: [{ ...vbd, path: staged }] });
  const data = parts.paths.vbdFile(ID, "data");
  const moves = [
    { name: "root", staged, path, place: path, isFixed: true },
    { name: "data", staged: `${data}.restore-1`, path: data, place: data, isFixed: false },
  ];
  const switching = { tokens: [vbd.exportToken], renames: [] };
  await domains.vbds.gate.accept([{ ...vbd, path }]);
  await new PendingRestores(parts).note({ domain: ID, stamp: "1", isNew: false, moves, switching });

  // The VM's lock holds the copy back.
  await domains.exclusive(ID, async () => {
    await restores.start();
    expect(await rootPath()).toBe(staged);
    await expect(domains.boot(await domains.mine(ID))).rejects.toMatchObject({ code: "RESTORE_UNFINISHED" });
    expect(domains.jobs.obstacle({ id: ID }, "restore")).toBe("restore");
  });
  await domains.jobs.list(["restore"], ID)[0]!.finished;
  expect([await rootPath(), readFileSync(path)[0], existsSync(staged)]).toEqual([path, 1, false]);
  expect(domains.unfinishedRestores.size).toBe(0);
});

test("a device behind a link in the VM's folder is written to, not replaced by a file", async () => {
  const { paths, parts } = hosts.alpha;
  const path = await rootPath();
  rmSync(path);
  // Planning only looks at the device.
  symlinkSync("/dev/null", path);
  const state = {
    domain: ID,
    name: "web",
    point: "3.1",
    atMs: 0,
    settings: { hypervisor: "wasm", memoryBytes: 4 << 20, config: "{}" },
    vbds: ["root", "data"].map((name) => ({ name, format: "raw" as const, sizeBytes: 4096, isPadded: true })),
    notes: [],
  };
  const { disks } = await planRestore(parts, { state, target: { domain: ID }, isPoint: true });
  expect(disks[0]).toMatchObject({ isFixed: true, staged: expect.stringContaining(paths.domainFolder(ID)) });
});

test("the plan names a replica's newer point if the disk's file is lost", async () => {
  await sendPoint();
  const older = await restores.open("run", { host: "beta", domain: ID, point: "3.1" });
  await restores.end("run");
  await hosts.write(0, 0, 2);
  await replication.protect("web", { host: "beta", name: "beta", everyMs: 20, keep: 1000 });
  const { metadata, parts } = hosts.alpha;
  const newest = async () => (await metadata.replications.list(ID))[0]?.point;
  await expect.poll(async () => (await newest())?.atMs).toBeGreaterThan(older.atMs);
  await replication.stop();
  const { number, atMs } = (await newest())!;
  const lossesOf = async (state: typeof older): Promise<string> =>
    (await planRestore(parts, { state, target: { domain: ID }, isPoint: true })).losses.join("\n");
  expect(await lossesOf(older)).toBe("");
  rmSync(await rootPath());
  expect(await lossesOf(older)).toContain(`point 3.${number} on beta may be the only newer replica of root`);
  expect(await lossesOf({ ...older, atMs })).toMatch(
    /^.* its guest uses a deleted file.*\nthe present contents of root cannot be kept[^\n]*$/,
  );
});

test("a replica keeps its newer point if a restore cannot keep the disk that it replaces", async () => {
  await sendPoint();
  await hosts.write(0, 0, 2);
  await sendPoint();
  const [newer] = await hosts.points.list(ID);
  await powerOff();
  await hosts.alpha.domains.closeLeft(await hosts.alpha.domains.mine(ID));
  rmSync(await rootPath());
  await restore("3.1");
  await replication.protect("web", { host: "beta", name: "beta", everyMs: 3_600_000 });
  await replication.catchUp(ID);
  expect(replication.look(ID).flatMap(({ problem }) => problem ?? [])).toEqual([]);
  expect(await hosts.points.list(ID)).toContainEqual(
    expect.objectContaining({ name: newer!.name, isLaterState: true }),
  );
});

test("an undo that was interrupted between two disks is finished", async () => {
  const { paths, parts } = hosts.alpha;
  const moves = ["root", "data"].map((name) => {
    const path = paths.vbdFile(ID, name);
    return { name, staged: `${path}.restore-1`, path, place: path, isFixed: false };
  });
  writeFileSync(moves[1]!.staged, "blocks");
  const switching = { tokens: ["never", "committed"], renames: [] };
  await new PendingRestores(parts).note({ domain: ID, stamp: "1", isNew: false, moves, switching });
  await new PendingRestores(parts).settleAll();
  expect(moves.map(({ staged, path }) => [existsSync(staged), existsSync(path)])).toEqual([
    [false, true],
    [false, true],
  ]);
});
