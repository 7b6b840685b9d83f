/** Tests that whoever reads a live block compares it with its checksum (CHECKS.md §24.10). */

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test, vi } from "vitest";
import { reportOn } from "../../../../node/archive/backup/folder-report.ts";
import { FileReader } from "../../../../node/archive/export/file-reader.ts";
import { FileWriter } from "../../../../node/archive/export/file-writer.ts";
import { DOUBTS_MAX } from "../../../../node/data/check/requests.ts";
import { readBlocks } from "../../../../node/data/transfer/block-reader.ts";
import { offerFile } from "../../../../node/formats/export/file-link.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { writeSilently } from "../../../../testnet/labs/week/rot.ts";
import { flipBit } from "../../../rot.ts";
import { type RunningHost, startHosts } from "../data-hosts.ts";
import { startDirectHosts } from "../direct-hosts.ts";

const [SOUND, DAMAGED, WRITTEN] = [8, 9, 5];
const BLOCK = 300;
const OFFSET = BLOCK * BLOCK_SIZE_BYTES;

/**
 * The VM has a backup, and has moved to beta, where its guest has written block 1. Then `BLOCK` is damaged there.
 * `hasCopy`: alpha still has the copy that the VM has left.
 */
async function start({ hasCopy = true, isOff = false, count = 512 } = {}) {
  // Only on a tmpfs can a write leave all of a file's times alone.
  vi.stubEnv("TMPDIR", "/dev/shm");
  const hosts = await startHosts().finally(() => vi.unstubAllEnvs());
  const { alpha, beta } = hosts;
  const id = await alpha.create({ vbds: [{ name: "root", sizeBytes: 32 << 20 }] });
  await alpha.write(id, { block: 0, byte: SOUND, count });
  const { folder: backup } = await alpha.backUp(id);
  await alpha.migrate(id, beta);
  await beta.check(id);
  if (!hasCopy) await alpha.stop();
  await beta.write(id, { block: 1, byte: WRITTEN });
  const path = await beta.pathOf(id);
  const isDoubtedOn = async (host: RunningHost) => (await host.service.checks.doubted(id)) !== undefined;
  expect(await isDoubtedOn(beta)).toBe(false);
  // Before the stop, because the file's identity may sample this block.
  writeSilently(path, OFFSET, Buffer.of(DAMAGED));
  if (isOff) await beta.service.domains.halt(id, { isDrain: false });
  return { ...hosts, id, path, backup, isDoubtedOn };
}

const bytesIn = (image: Buffer) => [image[BLOCK_SIZE_BYTES], image[OFFSET]];
const imageIn = (folder: string) => readFileSync(join(folder, "root.raw"));

test.each([false, true])(
  "a backup keeps the last sound copy of a block; the VM is off: %s",
  async (isOff) => {
    const { beta, id, folder, backup, isDoubtedOn } = await start({ hasCopy: false, isOff });
    const newer = join(folder, "newer");
    await beta.backUp(id, backup, { readsAll: true });
    expect(bytesIn(imageIn(backup))).toEqual([WRITTEN, SOUND]);
    expect([(await reportOn(backup)).ok, await isDoubtedOn(beta)]).toEqual([true, true]);
    await beta.backUp(id, newer);
    expect((await reportOn(newer)).doubted).toEqual([expect.stringContaining(`from byte ${OFFSET}`)]);
  },
);

test("a first backup notes the damage that it finds itself", async () => {
  const { beta, id, folder } = await start({ hasCopy: false });
  const { folder: first } = await beta.backUp(id, join(folder, "first"));
  expect((await reportOn(first)).doubted).toEqual([expect.stringContaining(`from byte ${OFFSET}`)]);
});

const READERS = {
  backup: async ({ beta, id, folder }) => imageIn((await beta.backUp(id, join(folder, "first"))).folder),
  export: async ({ beta, gamma, id, folder }) => {
    const [file, passphrase] = [join(folder, "web.sojourn"), async () => ""];
    const over = async (
      { parts: { seeding } }: RunningHost,
      offered: { close(): Promise<void> },
      work: (socket: string) => Promise<unknown>,
    ) => {
      const socket = await seeding.listen();
      const withdraw = offerFile(socket, offered);
      await work(socket)
        .finally(withdraw)
        .finally(() => offered.close());
    };
    await over(
      beta,
      await FileWriter.open(file, { isEncrypted: false, passphrase, onProgress: () => {} }),
      (socket) => beta.parts.seeding.export(socket, { domain: id, cluster: "c1", quiesce: false }),
    );
    await over(gamma, await FileReader.open(file, { isSalvage: false, passphrase }), (socket) =>
      gamma.parts.seeding.import(socket, { file, cluster: "c1" }),
    );
    return gamma.disk(id);
  },
  point: ({ beta, gamma, id }) => beta.protect(id, gamma).then(() => gamma.disk(id)),
  migration: ({ beta, gamma, id }) => beta.migrate(id, gamma).then(() => gamma.disk(id)),
} satisfies Record<string, (started: Awaited<ReturnType<typeof start>>) => Promise<Buffer>>;

for (const [name, read] of Object.entries(READERS)) {
  test.each([false, true])(
    `a first ${name} gets a damaged block from a sound copy; the VM is off: %s`,
    async (isOff) => {
      const started = await start({ isOff });
      expect(bytesIn(await read(started))).toEqual([WRITTEN, SOUND]);
      expect(await started.isDoubtedOn(started.beta)).toBe(true);
    },
  );

  test(`a first ${name} does not take a hole for zeroes if the checksums say otherwise`, async () => {
    const started = await start({ count: 4096 });
    // Long enough that no reader would read it.
    execFileSync("fallocate", ["--punch-hole", `--offset=${OFFSET}`, "--length=2MiB", started.path]);
    const image = await read(started);
    expect(image.subarray(OFFSET, OFFSET + (2 << 20)).equals(Buffer.alloc(2 << 20, SOUND))).toBe(true);
  });
}

test("damage that no host can mend arrives in doubt, and --put-back undoes it when the sound copy is back", async () => {
  const { alpha, beta, gamma, id, isDoubtedOn } = await start({ hasCopy: false });
  await beta.migrate(id, gamma);
  await beta.kill();
  expect([bytesIn(await gamma.disk(id)), await isDoubtedOn(gamma)]).toEqual([[WRITTEN, DAMAGED], true]);
  await Promise.all([alpha.start(), beta.start()]);
  await gamma.check(id);
  await gamma.service.domains.halt(id, { isDrain: false });
  await gamma.service.checks.resolve(id, "put-back");
  expect(bytesIn(await gamma.disk(id))).toEqual([WRITTEN, SOUND]);
});

test("a new replica hears of the doubt before its point is complete", async () => {
  const { beta, gamma, id, isDoubtedOn } = await start({ hasCopy: false });
  await beta.protect(id, gamma);
  await beta.kill();
  expect(await isDoubtedOn(gamma)).toBe(true);
});

test("more damage than can be in doubt fails a backup, until it is accepted", async () => {
  const { beta, id, path, backup } = await start({ hasCopy: false, count: BLOCK + DOUBTS_MAX + 1 });
  writeSilently(path, OFFSET, Buffer.alloc((DOUBTS_MAX + 1) * BLOCK_SIZE_BYTES, DAMAGED));
  await expect(beta.backUp(id, backup, { readsAll: true })).rejects.toThrow();
  expect(imageIn(backup).includes(DAMAGED)).toBe(false);
  await beta.check(id);
  await beta.service.checks.resolve(id, "accept");
  await beta.backUp(id, backup);
  expect(imageIn(backup).equals(await beta.disk(id))).toBe(true);
});

test("a pass takes no write of a guest that uses its disks directly for damage, and still finds real damage", async () => {
  const { alpha, beta, id, write, leaveAtMost } = await startDirectHosts({ hasArrived: true });
  await alpha.check(id);
  flipBit(await alpha.pathOf(id), 9 * BLOCK_SIZE_BYTES);
  leaveAtMost(1);
  write(5);
  await alpha.protect(id, beta);
  const [live, replica] = [await alpha.disk(id), await beta.disk(id)];
  const blockOf = (image: Buffer) => image.subarray(5 * BLOCK_SIZE_BYTES, 6 * BLOCK_SIZE_BYTES);
  expect([blockOf(replica).equals(blockOf(live)), replica[9 * BLOCK_SIZE_BYTES]]).toEqual([true, 1]);
  expect((await alpha.service.checks.doubted(id))?.blocks).toMatchObject([{ offset: 9 * BLOCK_SIZE_BYTES }]);
});

test.each([true, false])(
  "a block that is sent after the handover is compared too; a sound copy exists: %s",
  async (hasCopy) => {
    const { beta, gamma, id, path, isDoubtedOn } = await start({ hasCopy });
    writeSilently(path, OFFSET, Buffer.of(SOUND));
    const attachment = beta.parts.domains.vbds.attachment(id)!;
    const arrived = await gamma.pathOf(id);
    const fence = attachment.fence.bind(attachment);
    // A block that a round has put off is left for post-copy, although the guest has not written it.
    attachment.fence = () => {
      writeSilently(path, OFFSET, Buffer.of(DAMAGED));
      writeSilently(arrived, OFFSET, Buffer.of(0));
      attachment.roundOf(0)!.add(BLOCK);
      return fence();
    };
    await beta.migrate(id, gamma);
    expect(bytesIn(await gamma.disk(id))).toEqual([WRITTEN, hasCopy ? SOUND : DAMAGED]);
    if (!hasCopy) await expect.poll(() => isDoubtedOn(gamma), { timeout: 10_000 }).toBe(true);
  },
);

test("beside a guest that uses its disks directly, a differing block is withheld, and raises no doubt", async () => {
  const { beta, id, isDoubtedOn } = await start();
  const { domains, checkReads } = beta.parts;
  const attachment = domains.vbds.attachment(id)!;
  const checker = checkReads({
    domain: await domains.mine(id),
    written: (vbd) => attachment.writtenOf!(vbd),
  });
  const withheld = new BlockBitmap(attachment.written()[0]!.blockCount);
  const store = Object.assign(checker.checked(0, attachment.store(0), withheld), { withheld });
  const request = { ticket: 0, purpose: "precopy", vbd: 0, runs: [{ start: BLOCK - 2, count: 4 }] } as const;
  const { runs, data } = await readBlocks(store, request);
  expect(runs).toEqual([
    { start: BLOCK - 2, count: 2 },
    { start: BLOCK + 1, count: 1 },
  ]);
  expect(Buffer.alloc(3 * BLOCK_SIZE_BYTES, SOUND).equals(data)).toBe(true);
  expect(await isDoubtedOn(beta)).toBe(false);

  // A backup program may read a part of a block.
  const part = Buffer.alloc(2);
  await checker.checked(0, attachment.store(0)).read(OFFSET - 1, part);
  await checker.close();
  expect([...part]).toEqual([SOUND, SOUND]);
});
