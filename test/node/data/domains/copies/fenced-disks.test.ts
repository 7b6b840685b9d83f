/** Tests that `purge` lists the disks of a fenced VM, and deletes only those that are Sojourn's and not in use. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, existsSync, mkdtempSync, openSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { hostPaths, makeDomainFolder } from "../../../../../node/config/host-paths.ts";
import { leftOverOf } from "../../../../../node/data/domains/copies/left-over.ts";
import { filesIn, removeItems } from "../../../../../node/data/domains/copies/left-over-items.ts";
import { HISTORY_PER_DOMAIN_MAX } from "../../../../../storage/metadata/migration-history.ts";
import { domainRecord } from "../../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";
import { withGate } from "../disks/gate/lone-gate.ts";

const MOVE = { migration: "m", domain: "d", from: "A", to: "B", generation: 4, startedAt: 1, endedAt: 1 };

/** A host that was fenced in generation 2, and has no other record of the VM, as after `destroy --purge`. */
async function fencedHost() {
  const paths = hostPaths(mkdtempSync(join(tmpdir(), "sj-fenced-")));
  onTestFinished(() => rmSync(paths.dataDir, { recursive: true }));
  makeDomainFolder(paths, "d");
  const own = `${paths.vbdFile("d", "root")}.aside-2-1700000000000`;
  const users = join(paths.dataDir, "data.img.aside-2-1700000000000");
  const neverRenamed = paths.vbdFile("d", "lost");
  const files = [own, users, neverRenamed];
  for (const file of files) writeFileSync(file, "what it wrote");
  const metadata = new MemoryMetadata();
  await metadata.history.add(
    { ...MOVE, outcome: "fenced", figures: JSON.stringify({ files }) },
    { sync: true },
  );
  return withGate({ self: "A", paths, metadata, own, users, files });
}

test("a fenced VM's disks are listed after any number of migrations, and the user's own file stays", async () => {
  const host = await fencedHost();
  for (let count = 0; count < HISTORY_PER_DOMAIN_MAX; count++)
    await host.metadata.history.add({ ...MOVE, outcome: "completed", figures: "{}" }, { sync: false });
  expect(
    filesIn(await leftOverOf(host)).map(({ path, generation, stays }) => [path, generation, stays]),
  ).toEqual([
    [host.own, 2, undefined],
    [host.users, 2, true],
  ]);
  expect((await removeItems(await leftOverOf(host), "d")).left).toContain(host.users);
  expect(host.files.map((file) => existsSync(file))).toEqual([false, true, true]);
  expect(filesIn(await leftOverOf(host))).toEqual([]);
});

test("a fenced disk that has become another VM's disk is neither listed nor deleted", async () => {
  const host = await fencedHost();
  const disk = { name: "root", sizeBytes: 4096 };
  await host.metadata.journal.commit({
    domain: domainRecord({ id: "rescue", vbds: [disk] }),
    vbds: [{ ...disk, domain: "rescue", path: host.own, exportToken: "t" }],
  });
  expect(filesIn(await leftOverOf(host))).toMatchObject([{ path: host.users }]);
  await removeItems(await leftOverOf(host), "d");
  expect(existsSync(host.own)).toBe(true);
});

test("a fenced disk stays until the program that writes to it has ended", async () => {
  const host = await fencedHost();
  const file = openSync(host.own, "r+");
  const writer = spawn("cat", { stdio: ["pipe", file, "ignore"] });
  onTestFinished(() => void writer.kill());
  closeSync(file);
  expect((await removeItems(await leftOverOf(host), "d")).left).toEqual([
    host.own,
    host.users,
    host.files[2],
  ]);
  writer.kill();
  await once(writer, "exit");
  await removeItems(await leftOverOf(host), "d");
  expect(existsSync(host.own)).toBe(false);
});

test("the memory of a VM that has left is listed and deleted too", async () => {
  const host = await fencedHost();
  const path = host.paths.keptMemory("d");
  writeFileSync(path, "pages");
  await host.metadata.journal.commit({ domain: domainRecord({ id: "d", owner: "B", state: "away" }) });
  expect(filesIn(await leftOverOf(host))).toContainEqual(expect.objectContaining({ path }));
  await removeItems(await leftOverOf(host), "d");
  expect(existsSync(path)).toBe(false);
});
