/** Tests that a block which the drive cannot read counts as damaged, and stops neither comparisons nor writes. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { differences } from "../../../node/data/restore/differences.ts";
import { BLOCK_SIZE_BYTES as BLOCK } from "../../../protocol/units.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { digestsOf } from "../../../storage/blocks/range-digests.ts";
import { SalvagingStore } from "../../../storage/blocks/unreadable.ts";
import { storageErrorOf } from "../../../storage/errors.ts";
import { PointView } from "../../../storage/logs/point-view.ts";
import { UndoLog } from "../../../storage/logs/undo-log.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";

const SIZE_BYTES = 8 * BLOCK;
const BAD = 3;

/** A replica with the byte 7 everywhere. Reads of block `BAD` fail with `errno`, until that block is written. */
async function replica({ hasSums = true, errno = "EIO" } = {}) {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-unreadable-"));
  const file = FileBlockStore.create(join(folder, "disk"), { sizeBytes: SIZE_BYTES });
  const sums = SumFile.create(join(folder, "sums"), { sizeBytes: SIZE_BYTES });
  const store = new SummedStore(file, sums, { what: "disk", onDamage: "note", fillsUnknown: true });
  const log = await UndoLog.open(join(folder, "undo"), { sizeBytes: SIZE_BYTES });
  onTestFinished(async () => {
    await Promise.all([log.close(), sums.close(), file.close()]);
    rmSync(folder, { recursive: true });
  });
  await (hasSums ? store : file).write(0, Buffer.alloc(SIZE_BYTES, 7));
  const [read, write] = [file.read.bind(file), file.write.bind(file)];
  let isBad = true;
  const meets = (offset: number, { length }: Uint8Array): boolean =>
    offset <= BAD * BLOCK && BAD * BLOCK < offset + length;
  file.read = (offset, target) => {
    if (isBad && meets(offset, target))
      throw storageErrorOf(Object.assign(new Error(errno), { code: errno }), "read");
    return read(offset, target);
  };
  file.write = (offset, data) => {
    isBad &&= !meets(offset, data);
    return write(offset, data);
  };
  const check = { sums, errorFor: (block: number) => new Error(`block ${block} is damaged`) };
  const point = new PointView(file, { segments: () => [log], rollBacks: () => 0 }, check);
  const byteAtPoint = async (block: number): Promise<number> => {
    const contents = Buffer.alloc(BLOCK);
    await point.read(block * BLOCK, contents);
    return contents[0]!;
  };
  return { file, store, sums, log, byteAtPoint };
}

test.each([true, false])(
  "a write goes on, and only the older point loses the block; sums: %s",
  async (hasSums) => {
    const { store, sums, log, byteAtPoint } = await replica({ hasSums });
    await expect(byteAtPoint(BAD)).rejects.toThrow("block 3 is damaged");
    await log.over(store).write(BLOCK, Buffer.alloc(4 * BLOCK, 9));
    const present = Buffer.alloc(4 * BLOCK);
    await store.read(BLOCK, present);
    expect([present.every((byte) => byte === 9), sums.damaged.population]).toEqual([true, 0]);
    expect([await byteAtPoint(BAD - 1), await byteAtPoint(BAD + 1)]).toEqual([7, 7]);
    await expect(byteAtPoint(BAD)).rejects.toThrow("block 3 is damaged");
    await log.rollBack(store);
    expect([...sums.damaged]).toEqual([BAD]);
  },
);

test.each([true, false])(
  "a comparison finds only that block different, and marks it; sums: %s",
  async (hasSums) => {
    const { store, sums } = await replica({ hasSums });
    const digests = async (): Promise<string[]> =>
      Buffer.from(await digestsOf(store, { level: "block", start: 0, count: 8 }))
        .toString("hex")
        .match(/.{32}/g)!;
    const [first, second] = [await digests(), await digests()];
    // It must not look like any contents that the VM may have, such as zeroes.
    expect(first.flatMap((digest, block) => (digest === second[block] ? [] : [block]))).toEqual([BAD]);
    store.acceptCompared();
    expect([[...sums.damaged], sums.unknown.has(BAD), sums.isProof(0)]).toEqual([[BAD], !hasSums, hasSums]);
  },
);

test("a restore in place keeps the other blocks, and writes that one also if it gets zeroes", async () => {
  const { file } = await replica();
  const lost: number[] = [];
  const salvaged = new SalvagingStore(file, (block) => lost.push(block));
  const kept = Buffer.alloc(SIZE_BYTES, 1);
  await salvaged.read(0, kept);
  expect(lost).toEqual([BAD]);
  expect(kept.equals(Buffer.alloc(SIZE_BYTES, 7).fill(0, BAD * BLOCK, (BAD + 1) * BLOCK))).toBe(true);
  const written: unknown[] = [];
  for await (const part of differences(file, salvaged)) written.push(part);
  expect(written).toEqual([{ offset: BAD * BLOCK, contents: Buffer.alloc(BLOCK) }]);
});

test("another error of a read is no damage, and stops the write", async () => {
  const { store, log } = await replica({ errno: "ENOMEM" });
  await expect(log.over(store).write(BAD * BLOCK, Buffer.alloc(BLOCK))).rejects.toThrow("ENOMEM");
});
