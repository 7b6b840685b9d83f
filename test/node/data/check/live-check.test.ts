/** Tests the check of live disks, and that comparisons spare sound blocks. */

import { randomBytes } from "node:crypto";
import { chmodSync, renameSync, utimesSync, writeFileSync } from "node:fs";
import { afterEach, beforeEach, expect, test } from "vitest";
import type { CopyCheck } from "../../../../node/contract/api.ts";
import { problemsOf } from "../../../../node/contract/check-words.ts";
import type { Checks } from "../../../../node/data/check/checks.ts";
import { CopyScan } from "../../../../node/data/migration/destination/copy-scan.ts";
import type { Hypervisor } from "../../../../node/hypervisors/hypervisor.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { withQcow2Names } from "../../../../protocol/qcow2-names.ts";
import { scan } from "../../../../storage/sums/scan.ts";
import { flipBit, silently } from "../../../rot.ts";
import { ID } from "../replication/two-hosts.ts";
import { StillHypervisor } from "../still-hypervisor.ts";
import { CheckedHosts } from "./checked-hosts.ts";

const CONTENTS = randomBytes(1 << 20);
let hosts: CheckedHosts;
let checks: Checks;

/** Alpha's VM has just arrived with `CONTENTS` and their sums. Beta has a replica. */
beforeEach(async () => {
  hosts = new CheckedHosts();
  await hosts.start({ sizeBytes: CONTENTS.length });
  const { domains, metadata } = hosts.alpha;
  const vbd = (await metadata.vbds.get(ID, "root"))!;
  silently(vbd.path, (fd) => writeFileSync(fd, CONTENTS));
  const sums = await domains.vbds.sums.edit(ID);
  await scan(vbd.path, sums.of(vbd), { fillsUnknown: true });
  await sums.store();
  await sums.close();
  await hosts.protect(hosts.beta);
  checks = hosts.checks.get(hosts.alpha)!;
});
afterEach(() => hosts.stop());

async function arrive(): Promise<CopyCheck> {
  await checks.arrived(ID);
  await expect.poll(async () => (await checks.list(ID))[0]?.checkedAt, { timeout: 20_000 }).toBeDefined();
  return (await checks.list(ID))[0]!;
}

const checkLive = async (): Promise<CopyCheck> => (await hosts.check()).find(({ kind }) => kind === "live")!;
const isSound = (): boolean => hosts.alpha.disks()[0]!.equals(CONTENTS);

/** Gives the VM a guest. Without one, only its record says that it runs. */
function runGuest(): void {
  const hypervisor = new StillHypervisor();
  hypervisor.guests.set(ID, "running");
  (hosts.alpha.parts.hypervisors as Map<string, Hypervisor>).set(hypervisor.kind, hypervisor);
}

test("after an arrival, a running guest's disk is mended; that stays urgent until it is accepted", async () => {
  runGuest();
  await hosts.rot(hosts.alpha, 7);
  const urgent = [{ isUrgent: true, says: expect.stringContaining("may have read") }];
  expect(problemsOf(await arrive())).toMatchObject(urgent);
  expect([isSound(), hosts.keptFiles(hosts.alpha).length]).toEqual([true, 1]);
  expect(problemsOf(await checkLive())).toMatchObject(urgent);
  await checks.resolve(ID, "accept");
  expect(await checkLive()).toMatchObject({ verdict: "sound" });
});

test("the guest's writes are no damage", async () => {
  await hosts.write(0, 7, 1);
  expect(await arrive()).toMatchObject({ verdict: "sound" });
  expect(hosts.alpha.disks()[0]![7 * 4096]).toBe(1);
});

test("a VM that has not run since it arrived is mended without an alarm", async () => {
  await hosts.turnOff();
  await hosts.rot(hosts.alpha, 7);
  expect(await arrive()).toMatchObject({ verdict: "mended" });
  expect(isSound()).toBe(true);
});

test("an edit after the guest has powered off by itself is no damage", async () => {
  const { domains, paths } = hosts.alpha;
  await domains.store({ domain: { ...(await domains.mine(ID)), state: "stopped" } });
  flipBit(paths.vbdFile(ID, "root"), 7 * 4096);
  expect(await arrive()).toMatchObject({ findings: [] });
  expect(isSound()).toBe(false);
});

test("an edit is not undone if the guest's end is not recorded yet", async () => {
  flipBit(hosts.alpha.paths.vbdFile(ID, "root"), 7 * 4096);
  expect(problemsOf(await arrive())).toMatchObject([{ remedy: expect.stringContaining("--put-back") }]);
  expect(isSound()).toBe(false);
});

test("a closed disk is not mended unless it is certain that nothing has written to it", async () => {
  await hosts.turnOff();
  await hosts.rot(hosts.alpha, 7);
  // This changes the file's identity as a write does whose program sets the modification time back.
  chmodSync(hosts.alpha.paths.vbdFile(ID, "root"), 0o640);
  expect(problemsOf(await arrive())).toMatchObject([{ remedy: expect.stringContaining("--put-back") }]);
  expect(isSound()).toBe(false);
});

test("a later check does not mend, but keeps the right bytes for --put-back", async () => {
  await arrive();
  await hosts.rot(hosts.alpha, 7);
  expect(problemsOf(await checkLive())).toMatchObject([{ remedy: expect.stringContaining("--put-back") }]);
  expect(isSound()).toBe(false);
  await hosts.turnOff();
  await checks.resolve(ID, "put-back");
  expect([isSound(), (await checkLive()).verdict]).toEqual([true, "sound"]);
});

test("an open qcow2 image is not mended", async () => {
  runGuest();
  const record = await hosts.alpha.domains.mine(ID);
  await hosts.alpha.domains.store({ domain: { ...record, config: withQcow2Names(record.config, ["root"]) } });
  await hosts.rot(hosts.alpha, 7);
  expect(problemsOf(await arrive())).toMatchObject([
    { isUrgent: true, remedy: expect.stringContaining("--put-back") },
  ]);
  expect(isSound()).toBe(false);
});

test("damage that no host can mend stays urgent, also when the guest overwrites it, until it is accepted", async () => {
  for (const host of [hosts.alpha, hosts.beta]) await hosts.rot(host, 7, 9);
  expect(await arrive()).toMatchObject({ findings: [{ kind: "damaged", bytes: 8192 }] });
  await hosts.write(0, 7, 1);
  expect(problemsOf(await checkLive())).toMatchObject([{ isUrgent: true }, { isUrgent: true }]);
  await checks.resolve(ID, "accept");
  expect(await checkLive()).toMatchObject({ verdict: "sound" });
});

test("a disk that is missing, or whose writes are unknown, keeps its damage marks", async () => {
  const { domains, paths } = hosts.alpha;
  for (const host of [hosts.alpha, hosts.beta]) await hosts.rot(host, 7);
  await arrive();
  await hosts.turnOff();
  const path = paths.vbdFile(ID, "root");
  renameSync(path, `${path}.away`);
  const rows = await hosts.check();
  renameSync(`${path}.away`, path);
  const missing = { problem: expect.stringContaining(`${path} is missing`) };
  expect(rows).toMatchObject([missing, missing]);
  expect(await domains.vbds.sums.damagedBytes(ID)).toBe(4096);
  utimesSync(path, 1, 1);
  expect((await checkLive()).findings).toMatchObject([{ kind: "damaged", bytes: 4096 }]);
  expect(await domains.vbds.sums.damagedBytes(ID)).toBe(4096);
  await checks.resolve(ID, "accept");
  expect(problemsOf(await checkLive())).toEqual([]);
});

test("the next daemon goes on with the check after an arrival", async () => {
  runGuest();
  await hosts.rot(hosts.alpha, 7);
  hosts.alpha.domains.jobs.migrationOf = () => "not over yet";
  await checks.arrived(ID);
  await checks.stop();
  hosts.alpha.domains.jobs.migrationOf = () => undefined;
  expect(isSound()).toBe(false);
  hosts.newChecks(hosts.alpha).start();
  await expect.poll(isSound, { timeout: 20_000 }).toBe(true);
});

test("a comparison sends the guest's writes, and mends the replica, but spares its sound block", async () => {
  await hosts.rot(hosts.alpha, 7);
  await hosts.write(0, 8, 1);
  flipBit(hosts.beta.paths.vbdFile(ID, "root"), 9 * 4096);
  await hosts.point();
  expect(hosts.beta.disks()[0]!.equals(Buffer.from(CONTENTS).fill(1, 8 * 4096, 9 * 4096))).toBe(true);
  expect((await checks.list(ID)).flatMap(problemsOf)).toMatchObject([{ isUrgent: true }]);
});

test("a takeover waits for the mend of known damage", async () => {
  const { beta, gamma } = hosts;
  await hosts.protect(gamma);
  await hosts.rot(beta, 7);
  const sums = await beta.domains.vbds.sums.edit(ID);
  sums.of((await beta.metadata.vbds.get(ID, "root"))!).damaged.add(7);
  await sums.store();
  await sums.close();
  await hosts.checks.get(beta)!.beforeTakeover(ID);
  expect([hosts.isLikeAlpha(beta), await beta.domains.vbds.sums.damagedBytes(ID)]).toEqual([true, 0]);
});

test("the scan during pre-copy asks for the damaged blocks", async () => {
  const { domains, paths } = hosts.beta;
  await hosts.rot(hosts.beta, 7, 8);
  const sums = await domains.vbds.sums.read(ID, "root");
  const { promise: asked, resolve } = Promise.withResolvers();
  const scanning = new CopyScan(NO_LOG, resolve);
  scanning.begin([{ vbd: 0, path: paths.vbdFile(ID, "root"), sums }]);
  expect(await asked).toEqual({ type: "damaged", vbd: 0, runs: [{ start: 7, count: 2 }] });
  expect(scanning.isSound).toBe(false);
  scanning.stop();
  await sums.close();
});
