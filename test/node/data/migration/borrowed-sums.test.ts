/** Alpha has the VM in generation 3, and beta the copy that generation 2 has left, without sums. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { borrowSums, lendSums } from "../../../../node/data/migration/borrowed-sums.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { scan } from "../../../../storage/sums/scan.ts";
import { ID, TwoHosts } from "../replication/two-hosts.ts";

const BLOCKS = 4096;
let hosts: TwoHosts;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start({ sizeBytes: BLOCKS * 4096 });
  const { alpha, beta } = hosts;
  for (const block of [3, 1015, 3500]) await hosts.write(0, block, block);
  await hosts.send();
  await hosts.points.stop();
  await beta.metadata.journal.commit({ sums: { domain: ID, disks: [] } });
  const sums = await alpha.domains.vbds.sums.edit(ID);
  for (const vbd of await alpha.metadata.vbds.list(ID)) {
    await scan(vbd.path, sums.of(vbd), { fillsUnknown: true });
    sums.of(vbd).forget({ start: 2500, count: 2 });
  }
  await sums.store().finally(() => sums.close());
  await lendSums(alpha.parts);
});
afterEach(() => hosts.stop());

async function borrow(generation: number, noted = generation): Promise<unknown> {
  const { alpha, beta } = hosts;
  await alpha.metadata.journal.commit({
    replicas: [{ domain: ID, host: "beta", generation: noted, updatedAt: 0 }],
  });
  const [vbds, limiter] = [await beta.metadata.vbds.list(ID), new RateLimiter(systemClock, [])];
  await borrowSums(beta.parts, { domain: ID, generation, destination: "alpha", vbds, limiter });
  return (await beta.domains.vbds.sums.summary(ID))[0];
}

test("only the host of the generation before gets sums, and what the destination lacks stays unknown", async () => {
  expect(await borrow(1)).toMatchObject({ unknownBlocks: BLOCKS });
  expect(await borrow(2, 1)).toMatchObject({ unknownBlocks: BLOCKS });
  await hosts.write(0, 3, 99);
  expect(await borrow(2)).toMatchObject({ unknownBlocks: 2 });
  const sums = await hosts.beta.domains.vbds.sums.read(ID, "root");
  expect((await scan(hosts.beta.paths.vbdFile(ID, "root"), sums)).damaged.population).toBe(0);
  expect(sums.borrowed.population).toBe(BLOCKS - 2);
  sums.set(3, Uint32Array.of(7));
  sums.setZero({ start: 4, count: 1 });
  expect([3, 4, 5].map((block) => sums.borrowed.has(block))).toEqual([false, false, true]);
  await sums.close();
});

test("a live disk that becomes a copy loses the sums of the written blocks, and all if it is taken for a copy", async () => {
  const { domains, metadata } = hosts.alpha;
  const record = (await metadata.domains.get(ID))!;
  const vbds = await domains.vbds.identify(record);
  expect((await domains.vbds.sums.editCopy(ID)).of(vbds[0]!).unknown.population).toBe(BLOCKS);
  const written = [BlockBitmap.of(BLOCKS, [3]), new BlockBitmap(BLOCKS)];
  const sums = await domains.vbds.sums.left(record, { vbds, written });
  await metadata.journal.commit({ domain: { ...record, owner: "beta", generation: 4 }, vbds, sums });
  expect(await domains.vbds.sums.summary(ID)).toMatchObject([{ unknownBlocks: 3 }, { unknownBlocks: 2 }]);
});

test("an editor ends a fetch that hangs, and keeps what has come", async () => {
  const { domains, metadata } = hosts.beta;
  const root = (await metadata.vbds.get(ID, "root"))!;
  const filling = domains.vbds.sums.fillBehind(ID, (sums) => {
    sums.of(root).setZero({ start: 0, count: 3 });
    return new Promise(() => undefined);
  });
  const [sums] = await Promise.all([
    domains.vbds.sums.editCopy(ID),
    expect(filling).rejects.toThrow("is needed"),
  ]);
  expect(sums.of(root).unknown.population).toBe(BLOCKS - 3);
});
