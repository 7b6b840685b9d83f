/** Tests what a check makes of each kind of damage (CHECKS.md §24.2). */

import {
  copyFileSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { afterEach, describe, expect, test } from "vitest";
import { isFine, isProved, problemsOf, sentenceOf } from "../../../../node/contract/check-words.ts";
import type { Resolution } from "../../../../node/contract/schemas/checks.ts";
import { emptyTally, type Result } from "../../../../node/data/check/check-results.ts";
import { isDue } from "../../../../node/data/check/check-schedule.ts";
import { replacedBlocks } from "../../../../node/data/check/kept-blocks.ts";
import { fetchMatching } from "../../../../node/data/check/matching-blocks.ts";
import { filesIn, removeItems } from "../../../../node/data/domains/copies/left-over-items.ts";
import { replacedFolder } from "../../../../node/data/restore/replaced-states.ts";
import { stampOf, writeList } from "../../../../node/formats/backup/backup-list.ts";
import { checkFolder } from "../../../../node/formats/backup/folder-check.ts";
import { BLOCK_SIZE_BYTES as BLOCK } from "../../../../protocol/units.ts";
import { sumOf } from "../../../../storage/sums/block-sum.ts";
import { flipBit } from "../../../rot.ts";
import { ID, type PointHost } from "../replication/two-hosts.ts";
import { CheckedHosts } from "./checked-hosts.ts";

let hosts: CheckedHosts;
let alpha: PointHost;
let beta: PointHost;
let gamma: PointHost;
const MIB = 1 << 20;
const { signal } = new AbortController();

/** Blocks 0 to 9 and 1500 of `root` have the byte 8, and beta has a replica. */
async function start({
  keep = 1,
  ...options
}: Parameters<CheckedHosts["start"]>[0] & { keep?: number } = {}) {
  hosts = new CheckedHosts();
  await hosts.start(options);
  ({ alpha, beta, gamma } = hosts);
  for (const block of [...Array(10).keys(), 1500]) await hosts.write(0, block, 8);
  await hosts.protect(beta, keep);
}

const at = (block: number, count = 1) => ({ offset: block * BLOCK, length: count * BLOCK });
const byteOf = (host: PointHost, block: number) => host.disks()[0]![block * BLOCK];
const fileOf = (host: PointHost) => host.paths.vbdFile(ID, "root");
const listed = async (host: PointHost) => (await hosts.checks.get(host)!.list())[0]!;
const resolve = (how: Resolution) => hosts.checks.get(alpha)!.resolve(ID, how);
const dropSums = () => beta.metadata.journal.commit({ sums: { domain: ID, disks: [] } });

/** Makes alpha forget beta's point, as after a failed migration to beta. */
async function forgetPoint() {
  const { point: _point, state: _state, ...schedule } = (await alpha.metadata.replications.list(ID))[0]!;
  await alpha.metadata.replications.put(schedule, { sync: true });
}

describe("a check", () => {
  afterEach(() => hosts.stop());

  test("compares what was not written since, and its result outlasts the daemon", async () => {
    await start();
    expect(await listed(beta)).toMatchObject({ kind: "replica", verdict: "not-checked", unknownBytes: 0 });
    await hosts.write(0, 3, 1);
    const row = (await hosts.check(gamma)).at(-1)!;
    expect(row).toMatchObject({ hostName: "beta", verdict: "sound", comparedBytes: row.readBytes! - BLOCK });
    expect(await hosts.newChecks(beta).list()).toEqual([row]);
  });

  test("mends data and holes, keeps the replaced bytes, and leaves the replica trusted", async () => {
    await start({ keep: 3 });
    await hosts.rot(beta, 3, 4, 900);
    const ranges = [at(3, 2), at(900)];
    expect((await hosts.checkBeta()).findings).toEqual([
      { kind: "mended", disk: "root", bytes: 3 * BLOCK, ranges },
    ]);
    expect(hosts.isLikeAlpha(beta)).toBe(true);
    expect(hosts.keptFiles(beta).map((file) => readFileSync(file)[0])).toEqual([9, 1]);
    expect(await hosts.points.held(ID)).toHaveProperty("exact");
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound", unknownBytes: 0 });
    expect(filesIn(await replacedBlocks(beta))).toMatchObject([{ bytes: 3 * BLOCK }]);
    await removeItems(await replacedBlocks(beta), ID);
    expect(filesIn(await replacedBlocks(beta))).toEqual([]);
  });

  test("never mends with newer bytes; the next point ends the damage", async () => {
    await start();
    await hosts.rot(beta, 3);
    await hosts.write(0, 3, 1);
    const row = await hosts.checkBeta();
    expect(row).toMatchObject({ verdict: "damaged", findings: [{ ranges: [at(3)] }] });
    expect([isFine(row), byteOf(beta, 3)]).toEqual([false, 9]);
    await hosts.point();
    expect((await listed(beta)).findings).toEqual([]);
  });

  test("lets no copy follow a live block that is damaged differently, while a host with the right bytes is away", async () => {
    await start();
    await hosts.protect(gamma);
    await hosts.rot(beta, 3);
    flipBit(fileOf(alpha), 3 * BLOCK, 1);
    const away = `${fileOf(gamma)}.away`;
    renameSync(fileOf(gamma), away);
    const { findings } = await hosts.checkBeta();
    expect(findings).toMatchObject([{ reason: expect.stringContaining("live disk is damaged there too") }]);
    renameSync(away, fileOf(gamma));
    await hosts.point();
    expect(byteOf(gamma, 3)).toBe(8);
    await hosts.check();
    await hosts.turnOff();
    await resolve("put-back");
    expect([alpha, beta, gamma].map((host) => byteOf(host, 3))).toEqual([8, 8, 8]);
  });

  test("has a block that is damaged differently on both hosts sent again when the operator accepts it", async () => {
    await start();
    await hosts.rot(beta, 3);
    flipBit(fileOf(alpha), 3 * BLOCK, 1);
    expect(problemsOf(await hosts.checkBeta())).toMatchObject([
      { remedy: expect.stringContaining("--accept") },
    ]);
    expect(await resolve("accept")).toMatchObject({ resolvedBytes: BLOCK });
    await hosts.point();
    expect([hosts.isLikeAlpha(beta), (await hosts.check()).every(isFine)]).toEqual([true, true]);
  });

  test("mends from another replica's older point, also without the VM's host", async () => {
    await start();
    await hosts.protect(gamma, 3);
    await hosts.replication.unprotect("web", "beta");
    await hosts.write(0, 3, 1);
    await hosts.point();
    await hosts.rot(beta, 3, 4);
    await alpha.network.stop();
    expect((await hosts.check(beta))[1]).toMatchObject({ verdict: "mended" });
    expect([byteOf(beta, 3), byteOf(beta, 4)]).toEqual([8, 8]);
    const rows = await hosts.check(gamma);
    expect(rows[1]).toMatchObject({
      verdict: "sound",
      problem: "not compared with the VM: alpha does not answer",
    });
    expect(rows.some(isFine)).toBe(false);
  });

  test("mends a replica whose last point was interrupted, and keeps what has arrived", async () => {
    await start();
    await hosts.write(0, 3, 1);
    beta.steps.on = (step) => {
      if (step === "destination-point-before-whole") throw new Error("interrupted");
    };
    await hosts.point().catch(() => hosts.replication.stop());
    for (const job of beta.domains.jobs.list(["reception"])) await job.finished;
    flipBit(fileOf(beta), 4 * BLOCK);
    expect((await hosts.checkBeta()).findings).toMatchObject([{ kind: "mended", ranges: [at(4)] }]);
    expect(hosts.isLikeAlpha(beta)).toBe(true);
    expect((await hosts.points.held(ID)).points[0]).not.toHaveProperty("isChanged");
  });

  test("says that it waits for an arriving point, and mends the replica afterwards", async () => {
    await start();
    await hosts.rot(beta, 4);
    const reception = await beta.domains.jobs.begin({ id: ID, name: "web" }, "reception");
    const checks = hosts.checks.get(alpha)!;
    const checking = checks.everywhere("call", { id: ID, name: "web" });
    await expect.poll(() => checks.progress("call"), { timeout: 20_000 }).toHaveProperty("waitsForPoint");
    reception.finish();
    await checking;
    expect(hosts.isLikeAlpha(beta)).toBe(true);
  });

  test("keeps a conflict aside, lets no replica follow, and puts back what the guest has not overwritten", async () => {
    await start();
    await hosts.rot(alpha, 3, 4);
    expect(problemsOf(await hosts.checkBeta())).toMatchObject([{ isUrgent: true }]);
    await hosts.point();
    expect(byteOf(beta, 3)).toBe(8);
    await removeItems(await replacedBlocks(beta), ID);
    expect((await hosts.checkBeta()).findings).toMatchObject([{ kind: "conflict", ranges: [at(3, 2)] }]);
    await hosts.write(0, 4, 1);
    await hosts.turnOff();
    await hosts.point();
    expect(await resolve("put-back")).toMatchObject({ resolvedBytes: BLOCK, overwrittenBytes: BLOCK });
    expect([byteOf(alpha, 3), byteOf(alpha, 4)]).toEqual([8, 1]);
    expect(readFileSync(hosts.keptFiles(alpha)[0]!)[0]).toBe(9);
    await hosts.point();
    expect(hosts.isLikeAlpha(beta)).toBe(true);
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound" });
  });

  test("finds a conflict of a VM that is off, and never puts damaged blocks back", async () => {
    await start();
    await hosts.turnOff();
    await hosts.point();
    await hosts.rot(alpha, 3);
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "conflict" });
    await hosts.point();
    expect(byteOf(beta, 3)).toBe(8);
    flipBit(hosts.keptFiles(beta)[0]!, 100);
    await expect(resolve("put-back")).rejects.toMatchObject({ code: "CONFLICT_STAYS" });
    await resolve("accept");
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound" });
  });

  test("lets no replica follow a live disk that differs from its own sums, until the operator accepts it", async () => {
    await start();
    const sums = await alpha.domains.vbds.sums.edit(ID);
    sums.of((await alpha.metadata.vbds.get(ID, "root"))!).setZero({ start: 20, count: 1 });
    await sums.store().finally(() => sums.close());
    await hosts.rot(alpha, 20);
    await hosts.check();
    await hosts.point();
    expect((await hosts.checkBeta()).findings).toMatchObject([{ kind: "live-damaged", bytes: BLOCK }]);
    expect(byteOf(beta, 20)).toBe(0);
    await resolve("accept");
    await hosts.point();
    expect([byteOf(beta, 20), (await hosts.check()).every(isFine)]).toEqual([1, true]);
  });

  test("lets no replica follow a conflict that cannot be kept aside", async () => {
    await start();
    await hosts.rot(alpha, 3);
    beta.limits.freeBytesMin = 2 ** 52;
    const row = await hosts.checkBeta();
    expect(row).toMatchObject({ verdict: "conflict", problem: expect.stringContaining("space") });
    expect.soft(problemsOf(row)).toMatchObject([{ remedy: expect.stringMatching(/^make space on beta/) }]);
    beta.limits.freeBytesMin = 1;
    await hosts.point();
    expect(byteOf(beta, 3)).toBe(8);
    await hosts.turnOff();
    await expect(resolve("put-back")).rejects.toThrow(/stays open.*4KiB of root, at byte 12288/);
    await hosts.point();
    await hosts.check();
    expect(await resolve("put-back")).toMatchObject({ resolvedBytes: BLOCK });
  });

  test("finds all of a live disk that was replaced unnoticed", async () => {
    await start({ sizeBytes: 18 * MIB });
    writeFileSync(fileOf(alpha), Buffer.alloc(18 * MIB, 5), { flag: "r+" });
    expect((await hosts.checkBeta()).findings).toMatchObject([{ ranges: [{ offset: 0, length: 18 * MIB }] }]);
  });

  test("gives a replica of an earlier release its sums, and takes a difference for a conflict", async () => {
    await start();
    await dropSums();
    await hosts.rot(beta, 3);
    expect(await listed(beta)).toMatchObject({ unknownBytes: 16 * MIB });
    const row = await hosts.checkBeta();
    expect(row).toMatchObject({
      unknownBytes: 0,
      findings: [{ kind: "conflict", isUnverified: true, ranges: [at(3)] }],
    });
    expect(row.notes).toBeUndefined();
    expect(byteOf(beta, 3)).toBe(9);
    await resolve("accept");
    // No further point has come, and the present one counts as sound now.
    await expect.poll(() => hosts.checkBeta(), { timeout: 20_000 }).toMatchObject({ verdict: "sound" });
    expect(byteOf(beta, 3)).toBe(byteOf(alpha, 3));
    await hosts.rot(beta, 4, 900);
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "mended" });
  });

  test.each([1, 3])("keeps a live disk's damage out of a replica without sums: %d kept", async (keep) => {
    await start({ keep });
    await hosts.write(0, 5, 1);
    await hosts.point();
    await dropSums();
    await hosts.rot(alpha, 3);
    // The sum that the first check has read proves nothing at the second.
    for (let round = 0; round < 2; round++)
      expect((await hosts.checkBeta()).findings).toMatchObject([{ kind: "conflict", isUnverified: true }]);
    expect(byteOf(beta, 3)).toBe(8);
    await hosts.turnOff();
    await resolve("put-back-unverified");
    expect(byteOf(alpha, 3)).toBe(8);
  });

  test("proves a sum that was read later, once the live block has agreed with it", async () => {
    await start();
    await dropSums();
    await hosts.check();
    await hosts.rot(alpha, 3);
    const { findings } = await hosts.checkBeta();
    expect(findings).toEqual([{ kind: "conflict", disk: "root", bytes: BLOCK, ranges: [at(3)] }]);
  });

  test("says so if it takes sums without a comparison", async () => {
    await start();
    await dropSums();
    await hosts.write(0, 3, 1);
    expect((await hosts.checkBeta()).notes).toEqual([expect.stringContaining("without a comparison")]);
  });

  test("doubts only the blocks whose sums are borrowed, and puts those back only on demand", async () => {
    await start();
    const sums = await beta.domains.vbds.sums.edit(ID);
    sums.of((await beta.metadata.vbds.get(ID, "root"))!).borrowed.addRange(2, 2);
    await sums.store().finally(() => sums.close());
    await hosts.rot(beta, 3, 5);
    await hosts.rot(alpha, 1500);
    const row = await hosts.checkBeta();
    const doubt = { kind: "conflict", isUnverified: true, ranges: [at(3)] };
    expect(row.findings).toMatchObject([
      doubt,
      { kind: "conflict", ranges: [at(1500)] },
      { kind: "mended", ranges: [at(5)] },
    ]);
    expect(problemsOf(row)[0]!.says).toContain("cannot tell which side is right");
    expect([byteOf(beta, 3), byteOf(beta, 5)]).toEqual([8, 8]);
    await hosts.turnOff();
    expect(await resolve("put-back")).toMatchObject({ resolvedBytes: BLOCK, unverifiedBytes: BLOCK });
    expect([byteOf(alpha, 3), byteOf(alpha, 1500)]).toEqual([8, 8]);
    await hosts.point();
    // The first check has confirmed the sum of block 2.
    await hosts.rot(beta, 2);
    expect((await hosts.checkBeta()).findings).toMatchObject([doubt, { kind: "mended", ranges: [at(2)] }]);
    await resolve("put-back-unverified");
    expect(byteOf(alpha, 3)).toBe(9);
  });

  test("that is refused does not report the mends of the one before", async () => {
    await start();
    await hosts.rot(beta, 3);
    await hosts.check();
    const row = await beta.domains.jobs.run({ id: ID }, "rollback", () => hosts.checkBeta());
    expect(row).toMatchObject({ verdict: "not-checked", findings: [] });
  });

  test("renews damaged sums", async () => {
    await start();
    flipBit(beta.paths.sums(ID, "root"), 5);
    expect(await hosts.checkBeta()).toMatchObject({ findings: [{ kind: "sums-renewed" }], unknownBytes: 0 });
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound" });
  });

  test("does not blame the sums if the live disk may have the same damage", async () => {
    await start();
    for (const host of [alpha, beta]) await hosts.rot(host, 3);
    const row = await hosts.checkBeta();
    expect(row.findings).toMatchObject([{ kind: "sums-renewed", ranges: [at(3)] }]);
    expect(sentenceOf(row, row.findings[0]!)).toMatch(/did not match its checksums.*both may be damaged/);
  });

  test("mends a lost end, so that the older points stay, and has the replica compared", async () => {
    await start({ keep: 5 });
    await hosts.point();
    truncateSync(fileOf(beta), 5 * BLOCK + 7);
    expect(isFine(await hosts.checkBeta())).toBe(true);
    expect(hosts.isLikeAlpha(beta)).toBe(true);
    expect(await hosts.points.held(ID)).not.toHaveProperty("exact");
    await hosts.point();
    expect(await hosts.points.list(ID)).toHaveLength(3);
  });

  test("is not needed for a lost end: the next point repairs it too", async () => {
    await start();
    truncateSync(fileOf(beta), 5 * BLOCK + 7);
    await hosts.point();
    expect(hosts.isLikeAlpha(beta)).toBe(true);
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound" });
  });

  test.each(
    ["saved damage", "flipped", "cut", "deleted"].flatMap((how) => [
      [how, "point"],
      [how, "purge"],
    ]),
  )("names an older point whose log has: %s, until a %s", async (how, end) => {
    await start({ keep: 2 });
    if (how === "saved damage") await hosts.rot(beta, 3);
    await hosts.write(0, 3, 1);
    await hosts.point();
    const folder = beta.paths.domainFolder(ID);
    const log = join(folder, readdirSync(folder).find((name) => name.startsWith("root.undo-"))!);
    if (how === "flipped") flipBit(log, readFileSync(log).indexOf(Buffer.alloc(100, 8)));
    if (how === "cut") truncateSync(log, 1000);
    if (how === "deleted") rmSync(log);
    expect((await hosts.checkBeta()).findings).toMatchObject([{ kind: "damaged", point: "3.1" }]);
    if (end === "point") await hosts.point();
    else expect(await hosts.purgeBeta()).toEqual(["point 3.1, which is damaged"]);
    expect((await listed(beta)).findings).toEqual([]);
  });

  test("names each older point with a damaged block, and a purge spares the others", async () => {
    await start({ keep: 5 });
    await hosts.write(0, 3, 1);
    await hosts.point();
    await hosts.point();
    await hosts.rot(beta, 3);
    await hosts.write(0, 3, 2);
    await hosts.point();
    expect((await hosts.checkBeta()).findings).toMatchObject([{ point: "3.3" }, { point: "3.2" }]);
    await hosts.purgeBeta();
    expect(await hosts.points.list(ID)).toMatchObject([{ name: "3.4" }, { name: "3.1" }]);
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound" });
  });

  test("names a replica that has no complete point", async () => {
    await start();
    truncateSync(fileOf(beta), 5 * BLOCK);
    beta.steps.on = (step) => {
      if (step === "destination-point-before-whole") throw new Error("interrupted");
    };
    await hosts.point().catch(() => hosts.replication.stop());
    expect(await hosts.checkBeta()).toMatchObject({
      verdict: "not-checked",
      problem: "it has no complete recovery point yet",
    });
  });

  test("reaches a replica whose point the VM's host has forgotten", async () => {
    await start();
    await forgetPoint();
    truncateSync(fileOf(beta), 5 * BLOCK);
    expect((await hosts.check(gamma)).at(-1)).toMatchObject({ hostName: "beta", verdict: "mended" });
    expect(hosts.isLikeAlpha(beta)).toBe(true);
  });

  test("puts back the blocks that such a replica has kept aside", async () => {
    await start();
    await hosts.turnOff();
    await hosts.point();
    await hosts.rot(alpha, 3);
    expect(await hosts.checkBeta()).toMatchObject({ verdict: "conflict" });
    await forgetPoint();
    expect(await resolve("put-back")).toMatchObject({ resolvedBytes: BLOCK });
    expect(byteOf(alpha, 3)).toBe(8);
  });

  test("names a replica of which nothing has arrived, until its schedule ends", async () => {
    await start();
    const checkGamma = async (only?: string) =>
      (await hosts.checks.get(alpha)!.everywhere(crypto.randomUUID(), { id: ID, name: "web" }, only)).filter(
        ({ hostName }) => hostName === "gamma",
      );
    await alpha.metadata.replications.put({ domain: ID, host: "gamma", everyMs: 1000 }, { sync: true });
    expect(await checkGamma()).toMatchObject([
      { kind: "replica", verdict: "not-checked", problem: "it has no complete recovery point yet" },
    ]);
    expect(await checkGamma("gamma")).toEqual([]);
    await alpha.metadata.replications.put({ domain: ID, host: "gamma" }, { sync: true });
    expect(await checkGamma()).toEqual([]);
  });

  test("gives set-aside points the sums that they lack", async () => {
    await start({ keep: 2 });
    await hosts.point();
    await hosts.points.setAside(ID, signal);
    const { folder, seals: _seals, ...manifest } = (await hosts.points.shelves(ID))[0]!;
    writeFileSync(join(folder, "points.json"), JSON.stringify(manifest));
    expect(isProved((await hosts.check()).at(-1)!)).toBe(false);
    flipBit(join(folder, "root.raw"), 3 * BLOCK);
    expect((await hosts.check()).at(-1)).toMatchObject({ verdict: "mended", unknownBytes: 0 });
  });

  test.each(["have no sums", "are damaged in a sampled block"])(
    "finds damage in set-aside points that %s",
    async (how) => {
      await start({ keep: 2 });
      await hosts.point();
      if (how === "have no sums") await dropSums();
      else {
        const { spotHashes } = (await beta.metadata.vbds.get(ID, "root"))!.identity!;
        await hosts.rot(beta, 0);
        const vbd = (await beta.metadata.vbds.get(ID, "root"))!;
        expect(vbd.identity!.spotHashes).not.toEqual(spotHashes);
        await beta.metadata.journal.commit({
          vbds: [{ ...vbd, identity: { ...vbd.identity!, spotHashes: spotHashes! } }],
        });
      }
      await hosts.points.setAside(ID, signal);
      const image = join((await hosts.points.shelves(ID))[0]!.folder, "root.raw");
      flipBit(image, 3 * BLOCK);
      expect((await hosts.check()).at(-1)).toMatchObject({ kind: "set-aside", verdict: "mended" });
      expect(readFileSync(image).equals(alpha.disks()[0]!)).toBe(true);
    },
  );

  test("mends points that were set aside", async () => {
    await start({ keep: 2 });
    await hosts.point();
    await hosts.points.setAside(ID, signal);
    const image = join((await hosts.points.shelves(ID))[0]!.folder, "root.raw");
    flipBit(image, 3 * BLOCK);
    expect((await hosts.check()).at(-1)).toMatchObject({ kind: "set-aside", verdict: "mended" });
    expect(readFileSync(image).equals(alpha.disks()[0]!)).toBe(true);
    writeFileSync(join(image, "..", "points.json"), "{");
    expect((await hosts.check()).at(-1)).toMatchObject({ kind: "set-aside", verdict: "damaged" });
  });

  test("gives an earlier release's replaced state sums, and mends it, but never a user's file", async () => {
    await start();
    const folder = replacedFolder(alpha.paths, ID, "20260101T000000");
    const [image, users] = [join(folder, "root.raw"), join(hosts.folder, "user.raw")];
    mkdirSync(folder, { recursive: true });
    copyFileSync(fileOf(alpha), image);
    const vbds = [{ name: "root", file: "root.raw", asWritten: stampOf(image) }];
    await writeList(folder, {
      domain: ID,
      name: "web",
      point: "before",
      takenAt: "2026-01-01T00:00:00Z",
      vbds,
    });
    const checked = async () => (await hosts.check()).find(({ kind }) => kind === "replaced");
    expect(await checked()).toMatchObject({ verdict: "sound", unknownBytes: 0 });
    for (const block of [3, 4]) {
      flipBit(image, block * BLOCK);
      expect(await checked()).toMatchObject({ findings: [{ kind: "mended", ranges: [at(block)] }] });
    }
    expect(await checkFolder(folder)).toMatchObject({
      problems: [],
      files: [{ damaged: [], unknownBytes: 0 }],
    });
    renameSync(image, users);
    symlinkSync(users, image);
    flipBit(users, 0);
    expect([(await checked())?.verdict, readFileSync(users)[0]]).toEqual(["damaged", 9]);
  });

  test("raises no alarm beside writes and points", async () => {
    await start({ keep: 2 });
    await dropSums();
    let isOver = false;
    const repeat = async (work: (round: number) => Promise<unknown>): Promise<void> => {
      for (let round = 0; !isOver; round++) await Promise.all([work(round), new Promise(setImmediate)]);
    };
    const busy = [
      repeat((round) => hosts.write(0, (round * 37) % 2048, round % 5)),
      repeat(() => hosts.point()),
    ];
    try {
      for (let round = 0; round < 10; round++)
        expect(await hosts.checkBeta()).toMatchObject({ verdict: "sound" });
    } finally {
      isOver = true;
      await Promise.all(busy);
    }
  });

  test("skips the holes of 64 GiB", async () => {
    await start({ sizeBytes: 2 ** 36 });
    await hosts.rot(beta, 2 ** 23 + 1);
    const { findings, readBytes } = await hosts.checkBeta();
    expect(findings).toMatchObject([{ kind: "mended", ranges: [at(2 ** 23 + 1)] }]);
    expect(readBytes).toBeLessThan(8 * MIB);
  });

  test("gives a member without a copy neither blocks nor sums", async () => {
    await start();
    await hosts.rot(alpha, 3);
    await hosts.check();
    const links = hosts.linksOf(gamma);
    const about = { domain: ID, disk: "root" };
    for (const host of ["alpha", "beta"])
      expect(
        await links.ask(host, "blocks", { ...about, wanted: [[1, sumOf(Buffer.alloc(BLOCK, 8))]] }),
      ).toEqual({ found: [] });
    const compared = {
      ...about,
      state: { generation: 2 },
      slice: { start: 0, count: 256, regions: [] },
      regionsMax: 1,
    };
    expect(await links.ask("alpha", "compare", compared)).toEqual({
      reason: expect.stringContaining("no record"),
      isPassing: false,
    });
    const doubts = [{ disk: "root", block: 1, liveSum: 2, otherSum: 3, kind: "conflict" as const }];
    await expect(links.ask("alpha", "doubt", { domain: ID, doubts })).rejects.toThrow("no record");
    await expect(links.ask("beta", "doubts", { domain: ID, doubts: [] })).rejects.toThrow("another owner");
    await expect(links.ask("beta", "conflict", { domain: ID, how: "accept" })).rejects.toThrow(
      "another owner",
    );
    await links.close();
  });

  test("runs unasked within the rate limit, and the next daemon resumes it", async () => {
    await start();
    await hosts.rot(beta, 3, 1500);
    const slow = hosts.newChecks(beta, { everyMs: 40, bytesPerSecond: 1 });
    slow.start();
    await expect.poll(async () => (await listed(beta)).findings, { timeout: 20_000 }).toHaveLength(1);
    await slow.stop();
    expect([byteOf(beta, 3), byteOf(beta, 1500)]).toEqual([8, 9]);
    await hosts.rot(beta, 4);
    hosts.newChecks(beta).start();
    beta.domains.vbds.sums.onDamage(ID);
    await expect.poll(async () => (await listed(beta)).checkedAt, { timeout: 20_000 }).toBeDefined();
    expect((await listed(beta)).findings).toMatchObject([{ ranges: [at(3), at(1500)] }]);
  });

  test("that runs unasked leaves another program's changes alone", async () => {
    await start();
    writeFileSync(fileOf(beta), Buffer.of(1), { flag: "r+" });
    hosts.newChecks(beta, { everyMs: 40, bytesPerSecond: 1 << 30 }).start();
    await expect
      .poll(async () => (await listed(beta)).problem, { timeout: 20_000 })
      .toContain("`sojourn check web`");
    expect(byteOf(beta, 0)).toBe(1);
  });
});

test("bytes from a host that lies are not used", async () => {
  const liar = { ask: async () => ({ found: [[3, Buffer.alloc(BLOCK, 9).toString("base64")]] }) as never };
  const wanted = new Map([[3, sumOf(Buffer.alloc(BLOCK, 8))]]);
  const sources = { domain: ID, hosts: ["liar"], generation: undefined };
  expect(await fetchMatching(liar, sources, { disk: "root", wanted })).toEqual(new Map());
});

const last = { ...emptyTally(), atMs: 0 };
test.each<[string, Partial<Result>, number]>([
  ["sound", { last }, 30 * 24],
  ["new", {}, 24],
  ["not compared", { last: { ...last, problem: "alpha does not answer" } }, 7 * 24],
  ["not readable", { last, failure: { atMs: 0, reason: "the VM migrates" } }, 1],
  ["checked in part", { last, position: { disk: "root", block: 256, tally: last } }, 0],
])("a copy that was %s is due in time", (_, fields, hours) => {
  const result: Result = { domain: ID, kind: "replica", firstSeenMs: 0, ...fields };
  expect([...Array(1000).keys()].find((hour) => isDue(result, hour * 3_600_000, 30 * 86_400_000))).toBe(
    hours,
  );
});
