/**
 * Tests an old copy of a disk that stays unchanged during a migration, because the source has not proved that it has
 * the domain. The migration writes to a new file instead. If the migration is aborted, the disk's record must name
 * the old copy again.
 */

import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { besideKept, forgetNotes, restoreKept } from "../../../../../node/data/domains/copies/kept-copies.ts";
import { leftOverOf } from "../../../../../node/data/domains/copies/left-over.ts";
import { removeItems } from "../../../../../node/data/domains/copies/left-over-items.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";
import { recordOf } from "../../layers/layer-host.ts";
import { withGate } from "../disks/gate/lone-gate.ts";

const dataDir = mkdtempSync(join(tmpdir(), "sj-kept-"));
const paths = hostPaths(dataDir);
afterAll(() => rmSync(dataDir, { recursive: true }));

test("after an aborted migration the old copy is the vbd again, and the new file is deleted", async () => {
  const metadata = new MemoryMetadata();
  const host = withGate({ metadata, paths, self: "beta" });
  const path = paths.vbdFile("d", "root");
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, "the replica");
  const shape = { domain: "d", name: "root", path, sizeBytes: 4096 };
  const replica = { ...shape, exportToken: "t", identity: { seed: "s" } };
  const keeping = { generation: 3, keptAt: 7, migration: "m", reason: "no proof" };
  const beside = besideKept(path, replica, { ...shape, ...keeping });
  expect(beside.path).not.toBe(path);
  await metadata.journal.commit({ vbds: [beside] });
  writeFileSync(beside.path, "what M sent");

  expect(await restoreKept(host, { domain: "d", migration: "another" })).toBeUndefined();
  expect(await restoreKept(host, { domain: "d", migration: "m" })).toBe(7);
  expect(await metadata.vbds.list("d")).toEqual([replica]);
  expect([existsSync(beside.path), existsSync(path)]).toEqual([false, true]);
  expect(await restoreKept(host, { domain: "d", migration: "m" })).toBeUndefined();
});

test("the new file is where the hypervisor wants it", () => {
  const wanted = join(dataDir, "images", "root.img");
  const vbd = { domain: "d", name: "root", path: "/dev/old", sizeBytes: 4096 };
  const keeping = { generation: 3, keptAt: 7, migration: "m", reason: "no proof" };
  expect(besideKept(wanted, undefined, { ...vbd, ...keeping }).path).toBe(wanted);
});

test("a host that only the aborted migration named does not count as one that had the domain", async () => {
  const metadata = new MemoryMetadata();
  const note = { domain: "d", generation: 2 };
  for (const replica of [
    { ...note, host: "B", updatedAt: 1 },
    { ...note, host: "M", updatedAt: 9 },
    { ...note, host: "self", updatedAt: 9 },
  ]) {
    await metadata.replicas.put(replica, { sync: true });
  }
  await forgetNotes(metadata, { domain: "d", self: "self", sinceMs: 7 });
  expect((await metadata.replicas.list("d")).map(({ host }) => host).sort()).toEqual(["B", "self"]);
});

test("purge deletes the next file of an interrupted change, unless a disk has its path by now", async () => {
  const metadata = new MemoryMetadata();
  const vbds = ["root", "root~next", "data~next"].map((name) => {
    return {
      domain: "e",
      name,
      path: paths.vbdFile("e", name.slice(0, 4)),
      sizeBytes: 4096,
      exportToken: "t",
    };
  });
  mkdirSync(paths.domainFolder("e"), { recursive: true });
  for (const { path } of vbds) writeFileSync(path, "data");
  await metadata.journal.commit({
    domain: recordOf({ id: "e", name: "web", hypervisor: "qemu", config: "" }),
    vbds,
  });
  await removeItems(await leftOverOf(withGate({ metadata, paths, self: "beta" })), "e");
  expect(await metadata.vbds.list("e")).toEqual([vbds[0]]);
  expect(vbds.map(({ path }) => existsSync(path))).toEqual([true, true, false]);
});
