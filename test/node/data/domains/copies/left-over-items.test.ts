/** `purge` deletes exactly the files that it has listed. */

import { randomUUID } from "node:crypto";
import { mkdirSync, readdirSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { expect, test } from "vitest";
import { keepBlocks } from "../../../../../node/data/check/kept-blocks.ts";
import { removeItems } from "../../../../../node/data/domains/copies/left-over-items.ts";
import { replacedFolder } from "../../../../../node/data/restore/replaced-states.ts";
import { startHosts } from "../../data-hosts.ts";

function made(path: string): string {
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, Buffer.alloc(4096, 1));
  return path;
}

/** Beta has three points of a replication that has ended. */
async function endedReplication() {
  const { alpha, beta } = await startHosts();
  const id = await alpha.create();
  await alpha.protect(id, beta, { keep: 3 });
  for (const byte of [1, 2]) {
    await alpha.write(id, { block: 0, byte });
    await alpha.point(id);
  }
  await alpha.service.replication.unprotect(id, "beta");
  await expect.poll(async () => (await beta.service.domains.leftOver()).length).toBe(2);
  return { alpha, beta, id };
}

test("`purge` deletes each kind of left-over file that it lists, and no other file", async () => {
  const { beta, id } = await endedReplication();
  const { paths, metadata, points } = beta.parts;
  await points.setAside(id, new AbortController().signal);
  const root = (await metadata.vbds.get(id, "root"))!;
  const { identity: _identity, ...disk } = root;
  const copy = { path: made(`${root.path}.1`), generation: 1, keptAt: 0, migration: "m", reason: "no proof" };
  const neverArrived = randomUUID();
  const figures = JSON.stringify({ files: [made(`${root.path}.aside-1-5`)] });
  const fenced = { migration: "fenced-2", from: "beta", to: "alpha", outcome: "fenced", figures };
  await metadata.journal.commit({
    history: { ...fenced, domain: id, generation: 1, startedAt: 0, endedAt: 0 },
    vbds: [
      { ...root, kept: [copy] },
      { ...disk, name: "gone", path: made(paths.vbdFile(id, "gone")) },
      { ...disk, domain: neverArrived, path: made(paths.vbdFile(neverArrived, "root")) },
    ],
  });
  made(paths.keptMemory(id));
  made(join(replacedFolder(paths, id, "then"), "root.raw"));
  const blocks = [{ block: 1, contents: Buffer.alloc(4096, 2) }];
  await keepBlocks(beta.parts, { domain: id, disk: "root", kind: "replaced" }, blocks);
  const files = () =>
    readdirSync(paths.vbds, { recursive: true, withFileTypes: true })
      .filter((entry) => entry.isFile())
      .map(({ parentPath, name }) => join(parentPath, name));

  const listed = await beta.service.domains.leftOver();
  expect(listed).toHaveLength(10);
  for (const domain of [id, neverArrived]) {
    const own = listed.filter((file) => file.domain === domain);
    const others = files().filter(
      (file) => !own.some(({ path }) => file === path || file.startsWith(`${path}/`)),
    );
    expect(await beta.service.domains.removeLeftOver(domain)).toEqual({ removed: own, left: [] });
    expect(files()).toEqual(others);
  }
  expect(await beta.service.domains.leftOver()).toEqual([]);
});

test("a point that was not listed stays, although it has become an older one since", async () => {
  const { alpha, beta, id } = await endedReplication();
  const items = await beta.parts.points.leftOver();
  await alpha.protect(id, beta, { keep: 9 });
  await alpha.point(id);
  await removeItems(items, id);
  expect((await beta.parts.points.list(id)).map(({ name }) => name)).toEqual(["1.4", "1.3"]);
});
