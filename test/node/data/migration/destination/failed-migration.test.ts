/** A migration that fails leaves the destination's recovery point usable, and a guest that ends there leaves a way out. */

import {
  closeSync,
  copyFileSync,
  openSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  rmSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { expect, onTestFinished, test, vi } from "vitest";
import type { FaultPoint } from "../../../../../node/errors/fault-points.ts";
import { quietly } from "../../../../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES } from "../../../../../protocol/units.ts";
import { FdByteFile } from "../../../../../storage/files/byte-file.ts";
import { decodeLogHeader, LOG_HEADER_BYTES, type LogHeader } from "../../../../../storage/logs/log-header.ts";
import { PresenceLog } from "../../../../../storage/logs/presence-log.ts";
import { loopDeviceOn } from "../../../../loop-devices.ts";
import { lackFor, SmallDisk } from "../../../../small-disk.ts";
import type { MemoryConnection } from "../../../transport/memory-network.ts";
import { type HostsOptions, type RunningHost, startHosts } from "../../data-hosts.ts";

/** The first byte of each of the disk's first four blocks: at the point, and when the migration begins. */
const AT_POINT = [1, 1, 0, 0];
const LATER = [1, 2, 2, 0];

type Stage = { alpha: RunningHost; beta: RunningHost; id: string };

/** A VM on alpha that has written since its point 1.1 on beta. */
async function replicated(options?: HostsOptions): Promise<Stage> {
  const { alpha, beta } = await startHosts(options);
  const id = await alpha.create({ vbds: [{ name: "root", sizeBytes: 1 << 20 }] });
  await alpha.write(id, { block: 0, byte: 1, count: 2 });
  await alpha.protect(id, beta);
  await alpha.write(id, { block: 1, byte: 2, count: 2 });
  return { alpha, beta, id };
}

async function firstBytes(host: RunningHost, id: string): Promise<number[]> {
  const disk = await host.disk(id);
  return [0, 1, 2, 3].map((block) => disk[block * BLOCK_SIZE_BYTES]!);
}

async function pointsOn(host: RunningHost, id: string): Promise<string[]> {
  return (await host.service.replication.heldPoints(id)).points.map(({ name }) => name);
}

function undoLogsOn({ parts }: RunningHost, id: string): string[] {
  return readdirSync(parts.paths.domainFolder(id)).filter((name) => name.includes(".undo-"));
}

/** Runs a migration that beta gives up after pre-copy, as when its hypervisor cannot build the VM. */
async function failMigration({ alpha, beta, id }: Stage, options = {}): Promise<void> {
  const { hypervisor } = beta;
  const { migrateIn } = hypervisor;
  const hasArrived = async (): Promise<boolean> => (await beta.disk(id)).equals(await alpha.disk(id));
  hypervisor.migrateIn = async () => {
    await expect.poll(hasArrived, { interval: 5 }).toBe(true);
    throw new Error("no such device");
  };
  await expect(alpha.migrate(id, beta, options)).rejects.toMatchObject({ code: "MIGRATION_FAILED" });
  await expect.poll(() => beta.parts.metadata.journal.list(), { interval: 5 }).toEqual([]);
  hypervisor.migrateIn = migrateIn;
}

/** Begins a migration, and resolves when `victim` has been killed at `step`. */
async function killAt({ alpha, beta, id }: Stage, victim: RunningHost, step: FaultPoint): Promise<void> {
  const reached = Promise.withResolvers<void>();
  victim.process.steps.on = (each) => {
    if (each !== step) return undefined;
    reached.resolve();
    return "kill";
  };
  alpha.migrate(id, beta).catch(() => undefined);
  await reached.promise;
  await victim.kill();
}

/** Lets the guest write just before its freeze, so that blocks are left for post-copy. */
function writeAtFreeze({ alpha, id }: Stage): void {
  const { hypervisor } = alpha;
  const migrateOut = hypervisor.migrateOut.bind(hypervisor);
  hypervisor.migrateOut = async (domain) => {
    const memory = await migrateOut(domain);
    const freeze = (): Promise<void> =>
      alpha.write(id, { block: 3, byte: 3, count: 250 }).then(() => memory.freeze());
    return { ...memory, freeze };
  };
}

/** Both daemons are killed after the handover. Beta owns the VM, and lacks blocks. */
async function killedInPostCopy(): Promise<Stage> {
  const stage = await replicated();
  writeAtFreeze(stage);
  await killAt(stage, stage.beta, "destination-owner-persisted");
  await stage.alpha.kill();
  return stage;
}

/** Starts the source again, and waits until the migration is over. */
async function finishPostCopy({ alpha, beta }: Stage): Promise<void> {
  await alpha.start();
  await expect.poll(() => beta.parts.metadata.journal.list(), { interval: 5, timeout: 10_000 }).toEqual([]);
}

/** Starts beta, whose migration then waits for the other hosts. The returned function lets it go on. */
async function startUnanswered({ beta, id }: Stage): Promise<() => Promise<void>> {
  const answer = Promise.withResolvers<string[]>();
  await beta.start({ control: { mayRun: () => answer.promise } });
  return async () => {
    answer.resolve([]);
    await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
  };
}

function descriptorsOf(path: string): string[] {
  return readdirSync("/proc/self/fd").filter(
    (fd) => quietly(() => readlinkSync(`/proc/self/fd/${fd}`)) === path,
  );
}

test("the replica's point can be adopted after a failed migration", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await failMigration(stage);
  expect(await pointsOn(beta, id)).toEqual(["1.1"]);
  expect(alpha.parts.replication.look(id)).toMatchObject([{ point: { number: 1 } }]);
  await alpha.kill();
  expect((await beta.adopt(id)).did).toContain("point 1.1");
  expect(await firstBytes(beta, id)).toEqual(AT_POINT);
});

test("a point and a migration after a failed migration build on the replica's point", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await failMigration(stage);
  await alpha.write(id, { block: 1, byte: 1 });
  await alpha.point(id);
  expect((await beta.disk(id)).equals(await alpha.disk(id))).toBe(true);
  expect(undoLogsOn(beta, id)).toEqual([]);

  await failMigration(stage);
  await alpha.write(id, { block: 3, byte: 3 });
  expect(await alpha.migrate(id, beta)).toMatchObject({ rung: "bitmaps" });
  expect(await firstBytes(beta, id)).toEqual([1, 1, 2, 3]);
});

test("a second migration does not send again what a long one has brought, and still keeps the point", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await alpha.service.domains.resize(id, { vbd: "root", sizeBytes: 2 << 20 });
  await alpha.write(id, { block: 4, byte: 4, count: 300 });
  await failMigration(stage);
  await beta.parts.points.settle(id);
  expect(await firstBytes(beta, id)).toEqual(LATER);
  await alpha.write(id, { block: 0, byte: 5 });
  await failMigration(stage);
  expect(await firstBytes(beta, id)).toEqual([5, ...LATER.slice(1)]);
  await alpha.kill();
  await beta.adopt(id);
  const atPoint = Buffer.alloc(2 << 20).fill(1, 0, 2 * BLOCK_SIZE_BYTES);
  expect((await beta.disk(id)).equals(atPoint)).toBe(true);
});

test("the undo logs end with the last block", async () => {
  const { alpha, beta, id } = await replicated();
  await alpha.migrate(id, beta);
  expect([await pointsOn(beta, id), undoLogsOn(beta, id)]).toEqual([[], []]);
  await beta.restart();
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

/** The source is killed after the handover. Beta runs the VM, and lacks blocks. */
async function lostInPostCopy(stage: Stage): Promise<Stage> {
  const { alpha, beta, id } = stage;
  writeAtFreeze(stage);
  await killAt(stage, alpha, "source-postcopy");
  await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
  return stage;
}

const DISK_AT_POINT = Buffer.alloc(1 << 20).fill(1, 0, 2 * BLOCK_SIZE_BYTES);

test.each(["goes on", "is restarted", "is killed"])(
  "if the source is lost in post-copy, and the destination %s, the VM boots from the point",
  async (event) => {
    const { beta, id } = await lostInPostCopy(await replicated());
    await beta.write(id, { block: 0, byte: 8 });
    if (event !== "goes on") {
      await (event === "is killed" ? beta.kill() : beta.stop());
      await beta.start();
      await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
    }
    await beta.parts.points.changed(id);
    await beta.write(id, { block: 200, byte: 9 });
    expect(await pointsOn(beta, id)).toEqual(["1.1"]);
    const incomplete = await beta.disk(id);

    const { did } = await beta.adopt(id, { isSourceLost: true });
    expect(did).toContain("point 1.1");
    expect((await beta.disk(id)).equals(DISK_AT_POINT)).toBe(true);
    expect([beta.hypervisor.guests.get(id), await beta.parts.metadata.journal.list()]).toEqual([
      "running",
      [],
    ]);
    const aside = /kept aside as (\S+)$/.exec(did)![1]!;
    expect(readFileSync(aside).equals(incomplete)).toBe(true);
    expect(await beta.service.domains.leftOver()).toMatchObject([{ path: aside }]);
  },
);

test("the point outlasts a destination that is killed at the handover", async () => {
  const { beta, id } = await killedInPostCopy();
  beta.hypervisor.guests.clear();
  await beta.start();
  await beta.adopt(id, { isSourceLost: true });
  expect((await beta.disk(id)).equals(DISK_AT_POINT)).toBe(true);
});

test("the point has its own disks and settings, if the VM has got others since", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await alpha.parts.domains.stop(id);
  await alpha.service.domains.change({
    domain: id,
    memoryBytes: 8 << 20,
    vbds: [{ name: "data", sizeBytes: 1 << 20 }],
  });
  await alpha.parts.domains.start(id);
  await lostInPostCopy(stage);
  await beta.adopt(id, { isSourceLost: true });
  expect(await beta.parts.domains.mine(id)).toMatchObject({ memoryBytes: 4 << 20, vbds: [{ name: "root" }] });
  expect((await beta.disk(id)).equals(DISK_AT_POINT)).toBe(true);
});

test("a VM that lacks no block does not go back to the point", async () => {
  const { beta, id } = await lostInPostCopy(await replicated());
  beta.process.steps.on = (step) => (step === "destination-before-synchronised-persist" ? "kill" : undefined);
  await beta.write(id, { block: 0, byte: 8, count: 256 });
  expect(await beta.service.recovery.fallback(id)).toBeUndefined();
  await beta.kill();
});

test("a point whose undo log has missed a write is not offered again", async () => {
  const { beta, id } = await lostInPostCopy(await replicated());
  await beta.stop();
  const name = undoLogsOn(beta, id).find((each) => each.startsWith("~"))!;
  const path = join(beta.parts.paths.domainFolder(id), name);
  const note = readFileSync(path);
  writeFileSync(path, "");
  await beta.start();
  await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
  await beta.write(id, { block: 0, byte: 8 });
  writeFileSync(path, note);
  await expect(beta.adopt(id, { isSourceLost: true })).rejects.toMatchObject({ code: "OWNERSHIP_UNCERTAIN" });
  expect(await firstBytes(beta, id)).toEqual([8, ...LATER.slice(1)]);
});

test("without spare space in post-copy, the point stays until the last block", async () => {
  const stage = await lostInPostCopy(await replicated());
  const { beta, id } = stage;
  await beta.restart();
  await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
  beta.process.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
  await beta.write(id, { block: 0, byte: 8 });
  expect(await pointsOn(beta, id)).toEqual(["1.1"]);
  const atEnd = Promise.withResolvers<string[]>();
  beta.process.steps.on = (step) =>
    void (step === "destination-before-synchronised-persist" && atEnd.resolve(undoLogsOn(beta, id)));
  await finishPostCopy(stage);
  expect(await atEnd.promise).not.toEqual([]);
  expect(await firstBytes(beta, id)).toEqual([8, 2, 2, 3]);
});

test.skipIf(lackFor("ext4"))("post-copy waits for space for the undo log, and keeps the point", async () => {
  const stage = await lostInPostCopy(await replicated());
  const { alpha, beta, id } = stage;
  await beta.stop();
  const disk = new SmallDisk("ext4");
  onTestFinished(() => disk.remove());
  const name = undoLogsOn(beta, id).find((each) => each.startsWith("root"))!;
  const path = join(beta.parts.paths.domainFolder(id), name);
  copyFileSync(path, join(disk.path, name));
  rmSync(path);
  symlinkSync(join(disk.path, name), path);
  const ballast = disk.fill();
  await beta.start();
  const hasArrived = Promise.withResolvers<void>();
  let arrivals = 0;
  // Only a block that could not be stored arrives twice.
  beta.process.steps.on = (step) =>
    void (step === "destination-postcopy" && ++arrivals > 2 && hasArrived.resolve());
  await alpha.start();
  await hasArrived.promise;
  expect(await beta.service.recovery.fallback(id)).toBe("1.1");
  rmSync(ballast);
  await expect.poll(() => beta.parts.metadata.journal.list(), { interval: 5, timeout: 20_000 }).toEqual([]);
  expect((await beta.disk(id)).equals(await alpha.disk(id))).toBe(true);
});

test("a host that is fenced in post-copy keeps its point", async () => {
  const { beta, id } = await lostInPostCopy(await replicated());
  const asked = await beta.service.recovery.testify(id);
  const theirs = { ...asked, host: "gamma", claim: { owner: "gamma", generation: 3 }, incoming: undefined };
  await beta.service.recovery.carryOut(id, { asked, theirs, description: undefined });
  expect([beta.hypervisor.guests.has(id), await pointsOn(beta, id)]).toEqual([false, ["1.1"]]);
  await beta.adopt(id);
  expect((await beta.disk(id)).equals(DISK_AT_POINT)).toBe(true);
});

test("a disk that has grown since the point does not keep the point from being adopted", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await alpha.service.domains.resize(id, { vbd: "root", sizeBytes: 2 << 20 });
  await failMigration(stage);
  await alpha.kill();
  await beta.adopt(id);
  expect(await firstBytes(beta, id)).toEqual(AT_POINT);
  expect((await beta.parts.domains.mine(id)).vbds).toEqual([{ name: "root", sizeBytes: 2 << 20 }]);
});

test.each(["destination-before-prepared-persist", "destination-after-prepared-persist"] as const)(
  "the point outlasts a destination that is killed at %s, with its guest",
  async (step) => {
    const stage = await replicated();
    const { alpha, beta, id } = stage;
    await killAt(stage, beta, step);
    await alpha.kill();
    expect(await firstBytes(beta, id)).toEqual(LATER);
    beta.hypervisor.guests.clear();
    await beta.start();
    await beta.adopt(id);
    expect(await firstBytes(beta, id)).toEqual(AT_POINT);
  },
);

test("if the source is lost during pre-copy, the adoption ends the migration, and boots the point", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await killAt(stage, alpha, "source-freezing");
  expect(await firstBytes(beta, id)).toEqual(LATER);
  // The source may have handed generation 2 over.
  expect((await beta.adopt(id)).did).toMatch(/from its replica.* as generation 3/);
  expect(await firstBytes(beta, id)).toEqual(AT_POINT);
  expect(await beta.parts.metadata.journal.list()).toEqual([]);
});

test("a VM that has arrived completely is adopted with its guest, and is not rolled back", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await killAt(stage, alpha, "source-after-handover-persist");
  beta.hypervisor.guests.set(id, "suspended");
  expect((await beta.adopt(id)).did).toContain("from its frozen guest");
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

test("a waiting guest whose disks lack blocks is ended, and the VM boots from the point", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  writeAtFreeze(stage);
  await killAt(stage, alpha, "source-after-handover-persist");
  beta.hypervisor.guests.set(id, "suspended");
  expect((await beta.service.recovery.testify(id)).incoming?.missingBlocks).toBeGreaterThan(0);
  const booted = Promise.withResolvers<number[]>();
  beta.hypervisor.start = async () => booted.resolve(await firstBytes(beta, id));
  expect((await beta.adopt(id)).did).toContain("from its replica");
  expect(await booted.promise).toEqual(AT_POINT);
});

test("without space for the undo log a migration fails, unless it may drop the point", async () => {
  const { alpha, beta, id } = await replicated();
  beta.process.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
  beta.parts.room.refuse = async () => undefined;
  await expect(alpha.migrate(id, beta)).rejects.toThrow(
    /point 1\.1.*`sojourn migrate web beta --drop-points`/,
  );
  await expect.poll(() => beta.parts.metadata.journal.list(), { interval: 5 }).toEqual([]);
  expect([await pointsOn(beta, id), await firstBytes(beta, id)]).toEqual([["1.1"], AT_POINT]);
  const { pointsLost } = await alpha.migrate(id, beta, { dropPoints: true });
  expect(pointsLost).toEqual({ points: ["1.1"], reason: "there is no space for its undo log" });
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

test("the source forgets a point that a failed migration has overwritten, and sends a new one", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  const { limits } = beta.process;
  limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
  beta.parts.room.refuse = async () => undefined;
  await failMigration(stage, { dropPoints: true });
  expect(await pointsOn(beta, id)).toEqual([]);
  await expect.poll(() => alpha.parts.replication.look(id)[0]).not.toHaveProperty("point");
  expect(await alpha.parts.metadata.replications.list(id)).not.toHaveProperty([0, "point"]);
  limits.freeBytesMin = 1;
  await expect.poll(() => pointsOn(beta, id), { timeout: 60_000 }).toHaveLength(1);
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

test("a guest that ends after the handover fails the migration, and the VM can be started on its disks", async () => {
  const { alpha, beta, id } = await replicated();
  beta.process.steps.on = (step) =>
    void (step === "destination-owner-persisted" && beta.hypervisor.guests.clear());
  await expect(alpha.migrate(id, beta)).rejects.toMatchObject({ code: "MIGRATION_NOT_BOOTED" });
  expect(await beta.parts.domains.mine(id)).toMatchObject({ state: "crashed" });
  await beta.service.recovery.carryOutAlone(id);
  expect(beta.hypervisor.guests.get(id)).toBe("running");
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

test("a paused guest that ends after the handover fails the migration too", async () => {
  const { alpha, beta, id } = await replicated();
  await alpha.hypervisor.suspend(id);
  beta.process.steps.on = (step) =>
    void (step === "destination-owner-persisted" && beta.hypervisor.guests.clear());
  await expect(alpha.migrate(id, beta)).rejects.toMatchObject({ code: "MIGRATION_NOT_BOOTED" });
});

test.each(["a plan", "a failed boot"])("post-copy without a guest outlasts %s", async (event) => {
  const stage = await killedInPostCopy();
  const { beta, id } = stage;
  const { hypervisor } = beta;
  hypervisor.guests.clear();
  await beta.start();
  await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
  if (event === "a plan") await beta.parts.domains.writesOf(await beta.parts.domains.mine(id));
  else {
    const { start } = hypervisor;
    hypervisor.start = () => Promise.reject(new Error("no such bridge"));
    await expect(beta.service.recovery.carryOutAlone(id)).rejects.toThrow("no such bridge");
    hypervisor.start = start;
  }
  await beta.service.recovery.carryOutAlone(id);
  expect(beta.parts.domains.vbds.attachment(id)?.missing()[0]?.population).toBeGreaterThan(0);
  await beta.write(id, { block: 4, byte: 9 });
  await finishPostCopy(stage);
  const expected = (await stage.alpha.disk(id)).fill(9, 4 * BLOCK_SIZE_BYTES, 5 * BLOCK_SIZE_BYTES);
  expect((await beta.disk(id)).equals(expected)).toBe(true);
});

test("a guest that a power cut has ended in post-copy counts as crashed", async () => {
  const { beta, id } = await killedInPostCopy();
  beta.hypervisor.guests.clear();
  await beta.start();
  await expect.poll(() => beta.parts.migrations.incoming(id)?.phase, { interval: 5 }).toBe("post-copy");
  expect((await beta.parts.domains.mine(id)).state).toBe("crashed");
});

test("a guest that has outlived a failed flush in post-copy and the daemon is ended", async () => {
  const stage = await killedInPostCopy();
  const { alpha, beta, id } = stage;
  const path = beta.parts.paths.presenceLog(id, "root");
  const header = decodeLogHeader(readFileSync(path).subarray(0, LOG_HEADER_BYTES), "SJpresen") as LogHeader;
  const log = await PresenceLog.open(FdByteFile.open(path), { ...header, migration: header.owner });
  await expect(log.flush(() => Promise.reject(new Error("ENOSPC")))).rejects.toThrow("ENOSPC");
  await log.close();

  const goOn = await startUnanswered(stage);
  expect((await beta.service.recovery.testify(id)).incoming?.missingBlocks).toBeGreaterThan(0);
  await goOn();
  expect((await beta.parts.domains.mine(id)).state).toBe("crashed");
  await beta.service.recovery.carryOutAlone(id);
  expect((await beta.parts.domains.mine(id)).state).toBe("running");
  await finishPostCopy(stage);
  expect((await beta.disk(id)).equals(await alpha.disk(id))).toBe(true);
});

test("disks that lack blocks are neither opened nor resized before their migration goes on", async () => {
  const stage = await killedInPostCopy();
  const { alpha, beta, id } = stage;
  const goOn = await startUnanswered(stage);
  const { domains } = beta.parts;
  const busy = { code: "MIGRATION_BUSY" };
  await expect(domains.writesOf(await domains.mine(id))).rejects.toMatchObject(busy);
  await expect(beta.service.recovery.carryOutAlone(id)).rejects.toMatchObject(busy);
  const larger = { vbd: "root", sizeBytes: 2 << 20 };
  await expect(beta.service.domains.resize(id, larger)).rejects.toMatchObject(busy);
  const { path } = (await beta.parts.metadata.vbds.get(id, "root"))!;
  truncateSync(path, larger.sizeBytes);
  await expect(domains.boot(await domains.mine(id))).rejects.toMatchObject(busy);
  expect((await domains.mine(id)).vbds[0]?.sizeBytes).toBe(1 << 20);
  truncateSync(path, 1 << 20);
  await goOn();
  await finishPostCopy(stage);
  expect((await beta.disk(id)).equals(await alpha.disk(id))).toBe(true);
});

test("a shutdown leaves the disks open for a migration that has gone on meanwhile", async () => {
  const stage = await killedInPostCopy();
  const { alpha, beta, id } = stage;
  const goOn = await startUnanswered(stage);
  beta.hypervisor.shutdown = () => goOn().then(() => beta.hypervisor.destroy(id));
  await beta.parts.domains.stop(id);
  await finishPostCopy(stage);
  expect((await beta.disk(id)).equals(await alpha.disk(id))).toBe(true);
});

test("a VM that arrives while it is off ends the guest that an interrupted fence has left", async () => {
  const { alpha, beta, id } = await replicated();
  await alpha.parts.domains.stop(id);
  beta.hypervisor.guests.set(id, "suspended");
  await alpha.migrate(id, beta);
  expect(beta.hypervisor.guests.has(id)).toBe(false);
});

test.skipIf(lackFor("ext4"))(
  "blocks that a failed flush has left only in the cache are sent again",
  async () => {
    // A thin volume whose pool is full: a write succeeds, and its flush fails.
    const pool = new SmallDisk("ext4");
    onTestFinished(() => pool.remove());
    const [image, sizeBytes] = [join(pool.path, "volume"), 1 << 20];
    writeFileSync(image, "");
    truncateSync(image, sizeBytes);
    using volume = loopDeviceOn(image);
    const ballast = pool.fill();
    // Linux drops a device's cache at its last close.
    const holder = openSync(volume.path, "r");
    onTestFinished(() => closeSync(holder));

    const { alpha, beta } = await startHosts();
    const id = await alpha.create({ vbds: [{ name: "root", sizeBytes }] });
    await alpha.write(id, { block: 0, byte: 1, count: 64 });
    const copy = { domain: id, name: "root", path: volume.path, sizeBytes, exportToken: "t" };
    await beta.parts.metadata.journal.commit({ vbds: [copy] });
    await beta.parts.domains.vbds.gate.accept([copy]);
    await expect(alpha.migrate(id, beta)).rejects.toThrow();
    await expect.poll(() => descriptorsOf(volume.path), { interval: 5 }).toEqual([`${holder}`]);

    rmSync(ballast);
    expect(await alpha.migrate(id, beta)).toMatchObject({ rung: "hashes" });
    expect(readFileSync(image).equals(await alpha.disk(id))).toBe(true);
  },
);

test("a destination whose guest has ended takes no handover, and keeps its point when it gives the VM back", async () => {
  const stage = await replicated();
  const { alpha, beta, id } = stage;
  await killAt(stage, alpha, "source-after-handover-persist");
  beta.hypervisor.guests.clear();
  await alpha.start();
  await expect.poll(() => beta.parts.metadata.journal.list()).toEqual([]);
  for (const [host, other] of [
    [beta, alpha],
    [alpha, beta],
  ] as const) {
    const [asked, theirs] = [
      await host.service.recovery.testify(id),
      await other.service.recovery.testify(id),
    ];
    await host.service.recovery.carryOut(id, { asked, theirs, description: undefined });
  }
  expect(await alpha.parts.domains.mine(id)).toMatchObject({ generation: 3 });
  expect(alpha.hypervisor.guests.get(id)).toBe("running");
  expect(await pointsOn(beta, id)).toEqual(["1.1"]);
});

test("a migration goes on if only its connection for the memory is lost, with nothing left to send", async () => {
  const { alpha, beta, id } = await replicated();
  const { hypervisor } = alpha;
  const migrateOut = hypervisor.migrateOut.bind(hypervisor);
  const isReady = Promise.withResolvers<void>();
  hypervisor.migrateOut = async (domain) => {
    const memory = await migrateOut(domain);
    return { ...memory, onPass: (listener) => void isReady.promise.then(() => memory.onPass(listener)) };
  };
  const moved = alpha.migrate(id, beta);
  await expect.poll(() => alpha.parts.migrations.summary(id)?.memoryBytes).toBeGreaterThan(0);
  const [main, memory] = alpha.process.network.connections().slice(-2) as MemoryConnection[];
  const isRenewed = new Promise((resolve) => main!.onClose(resolve));
  memory!.cut();
  await isRenewed;
  await expect.poll(() => alpha.parts.migrations.summary(id)?.connected).toBe(true);
  isReady.resolve();
  await moved;
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

test("a failure is reported when the destination has removed its guest, and runs the hook once", async () => {
  const { alpha, beta, id } = await replicated();
  const hooks = vi.spyOn(alpha.parts.hooks, "run");
  const { hypervisor } = beta;
  const destroy = hypervisor.destroy.bind(hypervisor);
  // libvirt takes about this long.
  hypervisor.destroy = (domain) => setTimeout(200).then(() => destroy(domain));
  alpha.parts.faults.arm("source-frozen:throw");
  expect(await alpha.migrate(id, beta).catch(() => hypervisor.guests.has(id))).toBe(false);
  await alpha.migrate(id, beta);
  expect(hooks.mock.calls.filter(([hook]) => hook === "failed")).toHaveLength(1);
});

/** The VM has moved to its replica's host, and has written there. Its former host, `beta` here, has got no point yet. */
async function swapped(): Promise<Stage> {
  const { alpha, beta, id } = await replicated();
  await alpha.protect(id, beta, { everyMs: 3_600_000 });
  await alpha.migrate(id, beta);
  await beta.write(id, { block: 0, byte: 9 });
  return { alpha: beta, beta: alpha, id };
}

test("a failed way back keeps the copy that stands in as the replica, and the next one builds on it", async () => {
  const stage = await swapped();
  const { alpha, beta, id } = stage;
  await failMigration(stage);
  expect(await pointsOn(beta, id)).toEqual(["1.end"]);
  expect((await alpha.migrate(id, beta)).rung).toBe("bitmaps");
  expect(await firstBytes(beta, id)).toEqual([9, ...LATER.slice(1)]);
  expect(undoLogsOn(beta, id)).toEqual([]);
});

test("that copy can be adopted after a failed way back", async () => {
  const stage = await swapped();
  await failMigration(stage);
  await stage.alpha.stop();
  await stage.beta.adopt(stage.id);
  expect(await firstBytes(stage.beta, stage.id)).toEqual(LATER);
});

test("that copy can be adopted if the source of the way back is lost in post-copy", async () => {
  const { beta, id } = await lostInPostCopy(await swapped());
  await beta.adopt(id, { isSourceLost: true });
  expect(await firstBytes(beta, id)).toEqual(LATER);
});

test("a recovery point waits until the destination has removed the guest of a failed migration", async () => {
  const { alpha, beta, id } = await replicated();
  const { hypervisor } = beta;
  const destroy = hypervisor.destroy.bind(hypervisor);
  const { jobs } = beta.parts.domains;
  const { untilTidied } = jobs;
  const isWaiting = Promise.withResolvers<void>();
  onTestFinished(() => isWaiting.resolve());
  hypervisor.destroy = async (domain) => {
    if (hypervisor.guests.has(domain)) await isWaiting.promise;
    await destroy(domain);
  };
  alpha.parts.faults.arm("source-frozen:throw");
  await expect(alpha.migrate(id, beta)).rejects.toMatchObject({ code: "MIGRATION_FAILED" });
  jobs.untilTidied = (domain) => {
    isWaiting.resolve();
    return untilTidied(domain);
  };
  await alpha.point(id);
  expect(await firstBytes(beta, id)).toEqual(LATER);
});
