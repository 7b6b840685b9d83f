/** Tests the rule for who is right, and that every host knows the doubts that it leaves (CHECKS.md §24.2 and §24.9). */

import { readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { isFine, obstaclesOf } from "../../../../node/contract/check-words.ts";
import type { Resolution } from "../../../../node/contract/schemas/checks.ts";
import { BLOCK_SIZE_BYTES as BLOCK } from "../../../../protocol/units.ts";
import { fillUnknownSums, scan } from "../../../../storage/sums/scan.ts";
import { flipBit, silently } from "../../../rot.ts";
import { ID, type PointHost } from "../replication/two-hosts.ts";
import { CheckedHosts } from "./checked-hosts.ts";

let hosts: CheckedHosts;
let alpha: PointHost;
let beta: PointHost;
let gamma: PointHost;

/** Alpha's disk has the byte 8 everywhere, and no sums. Its guest has written nothing, and beta has a replica. */
beforeEach(async () => {
  hosts = new CheckedHosts();
  await hosts.start({ sizeBytes: 1 << 20 });
  ({ alpha, beta, gamma } = hosts);
  silently(fileOf(alpha), (fd) => writeFileSync(fd, Buffer.alloc(1 << 20, 8)));
  await hosts.protect(beta);
});
afterEach(() => hosts.stop());

const fileOf = (host: PointHost) => host.paths.vbdFile(ID, "root");
const byteOf = (host: PointHost, block: number) => host.disks()[0]![block * BLOCK];
const checksOf = (host: PointHost) => hosts.checks.get(host)!;
const resolve = (how: Resolution) => checksOf(alpha).resolve(ID, how);
const doubtedOn = async (host: PointHost) =>
  (await checksOf(host).doubted(ID))?.blocks.map(({ offset }) => offset / BLOCK) ?? [];
const expectDoubted = (host: PointHost, blocks: number[]) =>
  expect.poll(() => doubtedOn(host), { timeout: 20_000 }).toEqual(blocks);
const checkOnlyBeta = () => checksOf(alpha).everywhere("call", { id: ID, name: "web" }, "beta");

/** Gives the host's disk the sums of its present bytes: as on arrival, or as read from the resting disk. */
async function sumAnew(host: PointHost, when: "on arrival" | "later"): Promise<void> {
  const vbd = (await host.metadata.vbds.get(ID, "root"))!;
  const editor = await host.domains.vbds.sums.edit(ID);
  const sums = editor.of(vbd);
  sums.forget({ start: 0, count: sums.blockCount });
  if (when === "later") await fillUnknownSums(vbd.path, sums, Infinity);
  else await scan(vbd.path, sums, { fillsUnknown: true });
  await editor.store().finally(() => editor.close());
}

test("a proven live block mends a copy whose sum was read from its damage, and is not replaced by --put-back", async () => {
  await sumAnew(alpha, "on arrival");
  await hosts.rot(beta, 3);
  await sumAnew(beta, "later");
  expect((await hosts.checkBeta()).findings).toMatchObject([{ kind: "conflict", isUnverified: true }]);
  expect([byteOf(beta, 3), await doubtedOn(alpha)]).toEqual([8, []]);
  await hosts.turnOff();
  expect(await resolve("put-back")).toMatchObject({ resolvedBytes: 0, unverifiedBytes: BLOCK });
  await resolve("accept");
  expect([byteOf(alpha, 3), (await hosts.check()).every(isFine)]).toEqual([8, true]);
});

test("a live block whose own sum was read later mends no copy", async () => {
  await hosts.rot(alpha, 3);
  for (const host of [alpha, beta]) await sumAnew(host, "later");
  await hosts.check();
  expect([byteOf(beta, 3), await doubtedOn(alpha)]).toEqual([8, [3]]);
});

test("if both sides are proven, nothing is written, and only --unverified replaces the live block", async () => {
  await hosts.rot(alpha, 3);
  await sumAnew(alpha, "on arrival");
  await hosts.check();
  await hosts.turnOff();
  expect(await resolve("put-back")).toMatchObject({ resolvedBytes: 0, unverifiedBytes: BLOCK });
  expect([byteOf(alpha, 3), byteOf(beta, 3), (await hosts.checkBeta()).verdict]).toEqual([9, 8, "conflict"]);
  expect(await resolve("put-back-unverified")).toMatchObject({ resolvedBytes: BLOCK });
  expect(byteOf(alpha, 3)).toBe(8);
});

test("a block in doubt gets no proof by arriving on a host", async () => {
  await hosts.rot(alpha, 3);
  await hosts.check();
  await sumAnew(alpha, "on arrival");
  await hosts.turnOff();
  expect(await resolve("put-back")).toMatchObject({ resolvedBytes: BLOCK, unverifiedBytes: 0 });
});

test("all hosts with a copy hear of a doubt and of its end, and it outlasts their daemons", async () => {
  await hosts.rot(alpha, 3, 4, 5);
  await hosts.check();
  await hosts.protect(gamma);
  for (const host of [alpha, beta, gamma]) await expectDoubted(host, [3, 4, 5]);
  expect((await checksOf(gamma).doubted(ID))?.note).toMatch(/conflict.*12KiB of root, at byte 12288/);
  for (const host of [alpha, gamma]) {
    const present = checksOf(host);
    expect((await hosts.newChecks(host).doubted(ID))?.blocks).toHaveLength(3);
    hosts.checks.set(host, present);
  }
  await hosts.write(0, 4, 1);
  expect(await doubtedOn(alpha)).toEqual([3, 5]);
  await hosts.turnOff();
  await resolve("put-back");
  for (const host of [alpha, beta, gamma]) await expectDoubted(host, []);
  await hosts.point();
  expect([beta, gamma].map((host) => hosts.isLikeAlpha(host))).toEqual([true, true]);
});

test("a comparison leaves a replica's side of a doubt that another replica has found", async () => {
  await hosts.protect(gamma);
  await hosts.rot(alpha, 3);
  await checkOnlyBeta();
  // This changes a time of gamma's file, so it is compared by hashes.
  flipBit(fileOf(gamma), 9 * BLOCK);
  await hosts.point();
  expect([byteOf(gamma, 3), byteOf(gamma, 9)]).toEqual([8, 8]);
  await resolve("accept");
  await hosts.point();
  expect([byteOf(beta, 3), byteOf(gamma, 3), await doubtedOn(gamma)]).toEqual([9, 9, []]);
});

test("the VM's host reports a doubt itself, but only if the host that has found it does not", async () => {
  await hosts.protect(gamma);
  await hosts.rot(alpha, 3);
  expect((await checkOnlyBeta()).flatMap(obstaclesOf)).toHaveLength(1);
  expect((await checksOf(alpha).list()).flatMap(obstaclesOf)).toMatchObject([
    { says: expect.stringContaining("may be damaged (4KiB of root, at byte 12288)") },
  ]);
});

test("a migration sends a block in conflict only if its other side is kept aside", async () => {
  const undecided = async () => {
    const comparison = { domain: await alpha.domains.mine(ID), host: "beta", written: () => [] };
    const filter = checksOf(alpha).filterComparison(comparison);
    await filter.close();
    return filter.undecided();
  };
  await hosts.rot(alpha, 3);
  beta.limits.freeBytesMin = 2 ** 52;
  await hosts.check();
  expect([await doubtedOn(alpha), await undecided()]).toEqual([[3], []]);
  beta.limits.freeBytesMin = 1;
  await hosts.check();
  expect(await undecided()).toEqual([{ vbd: 0, runs: [{ start: 3, count: 1 }] }]);
});

test("a replica that has got a damaged live block counts as damaged, and one with the sound side does not", async () => {
  await sumAnew(alpha, "on arrival");
  await hosts.rot(alpha, 3);
  await hosts.check();
  // For the moment, no host can supply the sound block. The second flip undoes the first.
  await hosts.rot(beta, 3);
  await hosts.protect(gamma);
  await hosts.rot(beta, 3);
  for (const host of [beta, gamma]) await expectDoubted(host, [3]);
  expect(await checksOf(beta).doubted(ID)).toMatchObject({ damagedBytes: 0 });
  expect(await checksOf(gamma).doubted(ID)).toMatchObject({ damagedBytes: BLOCK });
});

test("a conflict that 0.5.0 has left open becomes a doubt when the daemon starts", async () => {
  await hosts.rot(alpha, 3);
  await hosts.check();
  for (const host of [alpha, beta]) {
    await checksOf(host).stop();
    rmSync(join(host.paths.dataDir, "doubts.json"));
  }
  hosts.newChecks(beta).start();
  await expectDoubted(beta, [3]);
});

test("a check does not undo another program's writes outside the data folder", async () => {
  const vbd = (await beta.metadata.vbds.get(ID, "root"))!;
  const path = join(hosts.folder, "own.raw");
  renameSync(vbd.path, path);
  await beta.metadata.journal.commit({ vbds: [{ ...vbd, path }] });
  writeFileSync(path, Buffer.of(1), { flag: "r+" });
  expect(isFine(await hosts.checkBeta())).toBe(false);
  expect(readFileSync(path)[0]).toBe(1);
});
