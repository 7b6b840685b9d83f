/** Tests what becomes of a block in doubt when its VM moves, is adopted or is backed up (CHECKS.md §24.9). */

import { globSync, readFileSync, truncateSync, writeFileSync } from "node:fs";
import { open } from "node:fs/promises";
import { join } from "node:path";
import { expect, test, vi } from "vitest";
import { reportOn } from "../../../../node/archive/backup/folder-report.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { writeSilently } from "../../../../testnet/labs/week/rot.ts";
import { flipBit } from "../../../rot.ts";
import { type HostsOptions, type RunningHost, startHosts } from "../data-hosts.ts";

const OFFSET = 3 * BLOCK_SIZE_BYTES;
const [SOUND, DAMAGED] = [8, 9];

/** Alpha has created the VM, and beta has a replica. */
async function start(options: HostsOptions = {}) {
  const hosts = await startHosts(options);
  const { alpha, beta } = hosts;
  const id = await alpha.create({ vbds: [{ name: "root", sizeBytes: 1 << 20 }] });
  await alpha.write(id, { block: 0, byte: SOUND, count: 8 });
  await alpha.protect(id, beta);
  const byteOn = async (host: RunningHost) => (await host.disk(id))[OFFSET];
  const isDoubtedOn = async (host: RunningHost) => (await host.service.checks.doubted(id)) !== undefined;
  const damage = async (): Promise<void> => {
    flipBit(await alpha.pathOf(id), OFFSET);
    expect(await alpha.check(id)).toContainEqual(expect.objectContaining({ verdict: "conflict" }));
  };
  return { ...hosts, id, byteOn, isDoubtedOn, damage };
}

test.each(["beta", "gamma"] as const)(
  "a move to %s decides nothing: the doubt follows the VM, and --put-back works there",
  async (name) => {
    const { alpha, id, byteOn, isDoubtedOn, damage, [name]: to } = await start();
    await damage();
    await alpha.migrate(id, to);
    expect(await byteOn(to)).toBe(DAMAGED);
    await expect.poll(() => isDoubtedOn(to), { timeout: 20_000 }).toBe(true);
    await to.service.domains.halt(id, { isDrain: false });
    expect(await to.service.checks.resolve(id, "put-back")).toMatchObject({
      resolvedBytes: BLOCK_SIZE_BYTES,
    });
    expect([await byteOn(to), await isDoubtedOn(to)]).toEqual([SOUND, false]);
  },
);

/** The VM is back on alpha, and has left a damaged block on beta, which a check has found. */
async function startWithDamagedCopy() {
  const started = await start();
  const { alpha, beta, id, byteOn, isDoubtedOn } = started;
  await alpha.migrate(id, beta);
  await beta.check(id);
  flipBit(await beta.pathOf(id), OFFSET);
  await beta.check(id);
  await expect.poll(() => isDoubtedOn(alpha), { timeout: 20_000 }).toBe(true);
  await beta.migrate(id, alpha);
  expect([await byteOn(alpha), await byteOn(beta)]).toEqual([SOUND, DAMAGED]);
  return started;
}

test("a host without space for its damaged blocks says so, and takes the VM once it has space", async () => {
  const { alpha, beta, id, byteOn } = await startWithDamagedCopy();
  await beta.stop();
  await beta.start({ settings: { migration: { freeBytesMin: 2 ** 50 } } });
  await expect(alpha.migrate(id, beta)).rejects.toThrow(/beta has no spare disk space .* stays on alpha/);
  expect(await byteOn(beta)).toBe(DAMAGED);
  await beta.restart();
  await alpha.migrate(id, beta);
  expect(await byteOn(beta)).toBe(SOUND);
});

test("the way back replaces a block that a check has found damaged, before the guest can read it", async () => {
  const { alpha, beta, id, byteOn, isDoubtedOn } = await startWithDamagedCopy();
  await alpha.migrate(id, beta);
  expect([await byteOn(beta), await isDoubtedOn(beta)]).toEqual([SOUND, true]);
  expect(JSON.stringify(await beta.check(id))).not.toContain("may have read");
  const replaced = globSync(join(beta.parts.paths.dataDir, "vbds/kept-blocks", id, "*.replaced"));
  expect(replaced.map((path) => readFileSync(path)[0])).toEqual([DAMAGED]);
});

test("a move names a doubt that was raised while it waited for its turn", async () => {
  const { alpha, gamma, id, damage } = await start({ settings: { migration: { atOnceMax: 1 } } });
  const other = await alpha.create({ name: "db" });
  await alpha.write(other, { block: 0, byte: SOUND, count: 256 });
  const ahead = alpha.migrate(other, gamma, { bandwidth: [{ bytesPerSecond: 1024 }] }).catch(() => undefined);
  await expect.poll(() => alpha.parts.domains.jobs.isMoving(other)).toBe(true);
  const moved = alpha.migrate(id, gamma);
  await expect.poll(() => alpha.parts.migrations.moving).toContain(id);
  await damage();
  await Promise.all([alpha.service.migrations.cancel(other), ahead]);
  expect((await moved).doubts).toEqual([expect.stringContaining("a conflict in the disks of web")]);
});

test("a doubt follows its disk's new name, and --put-back finds the kept block", async () => {
  const { alpha, id, isDoubtedOn, damage } = await start();
  await damage();
  await alpha.service.domains.halt(id, { isDrain: false });
  await alpha.service.domains.change({ domain: id, renamedVbds: [{ from: "root", to: "system" }] });
  expect(await isDoubtedOn(alpha)).toBe(true);
  expect(await alpha.service.checks.resolve(id, "put-back")).toMatchObject({
    resolvedBytes: BLOCK_SIZE_BYTES,
  });
  expect([(await alpha.disk(id, "system"))[OFFSET], await isDoubtedOn(alpha)]).toEqual([SOUND, false]);
});

test("a comparison takes no write for damage if the hypervisor has started the VM since its disks were opened", async () => {
  const { alpha, beta, id, isDoubtedOn } = await start();
  await alpha.migrate(id, beta);
  await beta.service.domains.halt(id, { isDrain: false });
  // Another program's write to the old copy makes the way back compare.
  writeFileSync(await alpha.pathOf(id), Buffer.alloc(BLOCK_SIZE_BYTES, 1), { flag: "r+" });
  const accepted = Promise.withResolvers<void>();
  const pin = await alpha.parts.domains.jobs.begin({ id }, "mend");
  pin.signal.addEventListener("abort", () => accepted.resolve());
  const moved = beta.migrate(id, alpha).catch((error: unknown) => error);
  await accepted.promise;
  // Like `virsh start`, and the guest's first write.
  beta.hypervisor.guests.set(id, "running");
  const file = await open(await beta.pathOf(id), "r+");
  await file
    .write(Buffer.alloc(BLOCK_SIZE_BYTES, DAMAGED), 0, BLOCK_SIZE_BYTES, OFFSET)
    .finally(() => file.close());
  pin.finish();
  expect(await moved).toMatchObject({ code: "MIGRATION_FAILED" });
  expect(await isDoubtedOn(beta)).toBe(false);
});

test("--put-back first follows what has become of the VM's disks since the check", async () => {
  const { alpha, id, byteOn, damage } = await start();
  await damage();
  await alpha.service.domains.halt(id, { isDrain: false });
  truncateSync(await alpha.pathOf(id), 2 << 20);
  await alpha.service.checks.resolve(id, "put-back");
  expect(await byteOn(alpha)).toBe(SOUND);
  expect(await alpha.parts.metadata.vbds.get(id, "root")).toMatchObject({ sizeBytes: 2 << 20 });
});

test("an adoption names the doubt, also on a host that has got only the doubted version", async () => {
  const { alpha, beta, gamma, id, byteOn, damage } = await start();
  await damage();
  await alpha.protect(id, gamma);
  await alpha.kill();
  expect((await gamma.adopt(id)).did).toContain("a check has found a conflict in the disks of web");
  expect([await byteOn(beta), await byteOn(gamma)]).toEqual([SOUND, DAMAGED]);
});

test("after an adoption of the sound version the doubt stays, until a decision brings that version to all", async () => {
  const { alpha, beta, gamma, id, byteOn, isDoubtedOn, damage } = await start();
  await damage();
  await alpha.protect(id, gamma);
  await alpha.kill();
  expect((await beta.adopt(id)).did).toContain("found a conflict");
  expect(await isDoubtedOn(beta)).toBe(true);
  await beta.service.domains.halt(id, { isDrain: false });
  await beta.service.checks.resolve(id, "put-back");
  await beta.tryPoint(id);
  await expect.poll(() => byteOn(gamma), { timeout: 20_000 }).toBe(SOUND);
  expect(await isDoubtedOn(beta)).toBe(false);
});

test("a host that has missed the decision does not bring a former owner's doubt back", async () => {
  const { alpha, beta, gamma, id, isDoubtedOn, damage } = await start();
  await damage();
  await alpha.protect(id, gamma);
  await Promise.all([alpha.kill(), gamma.kill()]);
  await beta.adopt(id);
  await beta.service.domains.halt(id, { isDrain: false });
  await beta.service.checks.resolve(id, "put-back");
  await gamma.start();
  await beta.tryPoint(id);
  await expect.poll(() => isDoubtedOn(gamma), { timeout: 30_000 }).toBe(false);
  expect(await isDoubtedOn(beta)).toBe(false);
});

test("a guest's write ends a doubt, also if it brings the other version", async () => {
  const { alpha, id, isDoubtedOn, damage } = await start();
  await damage();
  await alpha.write(id, { block: 3, byte: SOUND });
  expect(await isDoubtedOn(alpha)).toBe(false);
});

test("a backup leaves its own side of a doubt, and a new folder notes that it has the doubted one", async () => {
  const { alpha, folder, id, damage } = await start();
  const [older, newer] = [join(folder, "older"), join(folder, "newer")];
  const byteIn = (backup: string) => readFileSync(join(backup, "root.raw"))[OFFSET];
  await alpha.backUp(id, older);
  await damage();
  // A write of the same bytes makes the next backup read the block, as one that reads whole disks does.
  await alpha.write(id, { block: 3, byte: SOUND });
  flipBit(await alpha.pathOf(id), OFFSET);
  for (const backup of [older, newer]) await alpha.backUp(id, backup);
  expect([byteIn(older), byteIn(newer)]).toEqual([SOUND, DAMAGED]);
  const [spared, copied] = [await reportOn(older), await reportOn(newer)];
  expect([spared.ok, spared.doubted]).toEqual([true, undefined]);
  expect(copied.doubted).toEqual([
    expect.stringContaining("4KiB of root.raw, from byte 12288, may be damaged"),
  ]);
  await alpha.service.checks.resolve(id, "accept");
  for (const backup of [older, newer]) await alpha.backUp(id, backup);
  expect([byteIn(older), (await reportOn(newer)).doubted]).toEqual([DAMAGED, undefined]);
});

test("damage of an adopted replica stays known, also in a block that the file's identity samples", async () => {
  // Only on a tmpfs can a write leave all of a file's times alone.
  vi.stubEnv("TMPDIR", "/dev/shm");
  const { alpha, beta, id, isDoubtedOn } = await start().finally(() => vi.unstubAllEnvs());
  writeSilently(await beta.pathOf(id), 0, Buffer.of(DAMAGED));
  await alpha.kill();
  await beta.adopt(id);
  await expect.poll(() => isDoubtedOn(beta), { timeout: 20_000 }).toBe(true);
});
