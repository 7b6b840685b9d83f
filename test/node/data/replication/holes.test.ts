/** Tests recovery points after a guest has trimmed much of a large, thin disk. */

import { readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { replicaSnapshot } from "../../../../node/data/backup/replica-snapshot.ts";
import { type Blocks, copyBlocks } from "../../../../node/data/transfer/copy.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCKS_PER_MESSAGE_MAX } from "../../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { ID, TwoHosts } from "./two-hosts.ts";

const SIZE_BYTES = 4 * 2 ** 30;
const [TRIMMED, KEPT] = [300_000, 700_000];
let hosts: TwoHosts;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start({ sizeBytes: SIZE_BYTES });
});
afterEach(() => hosts.stop());

/** Returns the first bytes of the blocks `TRIMMED` and `KEPT` in a point on beta. */
async function bytesIn(point: string): Promise<number[]> {
  const snapshot = await replicaSnapshot(hosts, ID, { point, onEnd: async () => undefined });
  const bytes = Buffer.alloc(2);
  for (const [at, block] of [TRIMMED, KEPT].entries())
    await snapshot.vbds[0]!.store.read(block * BLOCK_SIZE_BYTES, bytes.subarray(at, at + 1));
  await snapshot.close();
  return [...bytes];
}

test("a trim of 4 GiB takes a few messages, and only what had data goes to the undo log", async () => {
  await hosts.write(0, TRIMMED, 1);
  await hosts.send({ keep: 2 });
  await hosts.copies.disks.store(0).trim(0, SIZE_BYTES);
  await hosts.write(0, KEPT, 2);
  let messages = 0;
  hosts.alpha.steps.on = (step) => void (step === "source-point-sending" && messages++);
  expect(await hosts.send({ keep: 2 })).toBe(1);
  expect(messages).toBeLessThan(20);
  expect([await bytesIn("3.1"), await bytesIn("3.2")]).toEqual([
    [1, 0],
    [0, 2],
  ]);
  const folder = hosts.beta.paths.domainFolder(ID);
  const log = readdirSync(folder).find((name) => name.startsWith("root.undo-"))!;
  expect(statSync(join(folder, log)).size).toBeLessThan(1 << 20);
});

test("a target that knows no long holes gets each block once, in pieces of a message, and holes are not read", async () => {
  await hosts.write(0, KEPT, 2);
  const store = hosts.copies.disks.store(0);
  let readBytes = 0;
  const source = {
    sizeBytes: SIZE_BYTES,
    extents: store.extents.bind(store),
    read: (offset: number, target: Uint8Array) => {
      readBytes += target.length;
      return store.read(offset, target);
    },
  };
  const all = BlockBitmap.full(SIZE_BYTES / BLOCK_SIZE_BYTES);
  const pieces: Blocks[] = [];
  const left = all.clone();
  await copyBlocks([source], [all], {
    piecesAtOnce: 4,
    write: async (_vbd, piece) => void pieces.push(piece),
    arrived: (_vbd, { start, count }) => left.deleteRange(start, count),
  });
  const sizes = pieces.map(({ runs, zeroes }) =>
    [...runs, ...zeroes].reduce((sum, { count }) => sum + count, 0),
  );
  expect(Math.max(...sizes)).toBe(BLOCKS_PER_MESSAGE_MAX);
  expect([sizes.reduce((sum, size) => sum + size), left.population]).toEqual([all.population, 0]);
  expect(pieces.flatMap(({ runs }) => runs)).toEqual([{ start: KEPT, count: 1 }]);
  expect(readBytes).toBeLessThanOrEqual(1 << 20);
});
