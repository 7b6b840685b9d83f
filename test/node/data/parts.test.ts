/** The data process as a whole, with the real drivers of migrations, replication, checks and backups. */

import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type RunningHost, startHosts } from "./data-hosts.ts";

/** The first byte of each of the disk's first four blocks. */
async function firstBytes(host: RunningHost, id: string): Promise<number[]> {
  const disk = await host.disk(id);
  return [0, 1, 2, 3].map((block) => disk[block * BLOCK_SIZE_BYTES]!);
}

test("a replicated VM moves there and back, and its replica follows", async () => {
  const { alpha, beta, gamma } = await startHosts();
  const id = await alpha.create();
  await alpha.write(id, { block: 0, byte: 1, count: 256 });
  await alpha.protect(id, gamma);
  await alpha.write(id, { block: 1, byte: 2 });

  await alpha.migrate(id, beta);
  expect([alpha, beta].map(({ hypervisor }) => hypervisor.guests.get(id))).toEqual([undefined, "running"]);
  await beta.write(id, { block: 2, byte: 3 });
  await beta.point(id);
  expect(await firstBytes(gamma, id)).toEqual([1, 2, 3, 1]);

  const back = await beta.migrate(id, alpha);
  expect(back.rung).toBe("bitmaps");
  await alpha.write(id, { block: 3, byte: 4 });
  await alpha.point(id);
  expect(await firstBytes(alpha, id)).toEqual([1, 2, 3, 4]);
  expect((await gamma.disk(id)).equals(await alpha.disk(id))).toBe(true);
});

test.each(["stop", "kill"] as const)("a replication goes on after a %s of either host", async (end) => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta);
  for (const [block, host] of [alpha, beta].entries()) {
    await alpha.write(id, { block, byte: 7 });
    await host[end]();
    await host.start();
    await alpha.point(id);
  }
  expect(await firstBytes(beta, id)).toEqual([7, 7, 0, 0]);
});

test("the backup of a VM that is off counts as work that a maintenance must wait for", async () => {
  const { alpha } = await startHosts();
  const id = await alpha.create();
  const { backups, domains, status } = alpha.service;
  await domains.destroy(id);
  const request = { id: randomUUID(), domain: id };
  expect(await backups.begin(request)).toMatchObject({ source: "off" });
  expect((await status.transfers()).read).toEqual([id]);
  await backups.end(request.id);
  expect((await status.transfers()).read).toEqual([]);
});

test("a replica is checked, backed up and adopted", async () => {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.write(id, { block: 1, byte: 5 });
  await alpha.protect(id, beta);
  expect(await alpha.check(id)).toMatchObject([{ hostName: "beta", kind: "replica", verdict: "sound" }]);

  const first = await beta.backUp(id);
  await alpha.write(id, { block: 2, byte: 6 });
  await alpha.point(id);
  const { folder, since, readBytes } = await beta.backUp(id);
  expect([since, readBytes]).toEqual([first.point, BLOCK_SIZE_BYTES]);
  expect(readFileSync(join(folder, "root.raw")).equals(await alpha.disk(id))).toBe(true);

  await alpha.kill();
  await beta.adopt(id);
  expect(await beta.parts.domains.mine(id)).toMatchObject({ generation: 2 });
  expect(await firstBytes(beta, id)).toEqual([0, 5, 6, 0]);
});
