import { closeSync, ftruncateSync, mkdtempSync, openSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { hostPaths, makeDomainFolder } from "../../../../../node/config/host-paths.ts";
import { vbdChanges } from "../../../../../node/data/domains/changes/vbd-changes.ts";
import type { VbdRecord } from "../../../../../storage/metadata/records.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const MIB = 2 ** 20;

let folder: string;
let vbds: VbdRecord[];

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-vbds-"));
  makeDomainFolder(hostPaths(folder), ID);
  vbds = ["root", "data"].map((name) => made(name));
});
afterEach(() => rmSync(folder, { recursive: true }));

function made(name: string): VbdRecord {
  const path = hostPaths(folder).vbdFile(ID, name);
  const fd = openSync(path, "w");
  ftruncateSync(fd, MIB);
  closeSync(fd);
  return { domain: ID, name, path, sizeBytes: MIB, exportToken: "t" };
}

function changes(request: Parameters<typeof vbdChanges>[1], known: readonly VbdRecord[] = []) {
  const paths = hostPaths(folder);
  return vbdChanges({ id: ID, name: "web", vbds, known: [...vbds, ...known], paths }, request);
}

test("the disks that stay keep their order, and new ones come after them", () => {
  const { kept, removed, grown, added } = changes({
    vbds: [
      { name: "logs", sizeBytes: MIB },
      { name: "root", sizeBytes: 2 * MIB + 1 },
    ],
    renamedVbds: [{ from: "data", to: "archive" }],
  });
  expect(kept.map(({ vbd, name }) => [vbd.name, name])).toEqual([
    ["root", "root"],
    ["data", "archive"],
  ]);
  expect(removed).toEqual([]);
  expect(grown).toEqual([{ vbd: vbds[0], sizeBytes: 2 * MIB + 4096 }]);
  expect(added.map(({ name }) => name)).toEqual(["logs"]);
  expect(changes({ removedVbds: ["root"] }).kept.map(({ name }) => name)).toEqual(["data"]);
});

test("what would lose data, or give two disks one name or one file, is refused with what to do instead", () => {
  const sizeBytes = 2 * MIB;
  expect(() => changes({ vbds: [{ name: "root", sizeBytes: 4096 }] })).toThrow(/cannot be shrunk/);
  expect(() => changes({ vbds: [{ name: "root", path: "/srv/a" }] })).toThrow(/has a disk root already/);
  expect(() => changes({ removedVbds: ["rot"] })).toThrow("web has no disk rot; its disks are: root, data");
  expect(() => changes({ renamedVbds: [{ from: "data", to: "root" }] })).toThrow(/web has a disk root now/);
  // The name is free only afterwards: the old file is still there.
  expect(() => changes({ removedVbds: ["data"], vbds: [{ name: "data", sizeBytes }] })).toThrow(
    /a separate command first/,
  );
  const renamedVbds = ["root", "data"].map((from) => ({ from, to: "one" }));
  expect(() => changes({ renamedVbds })).toThrow("two disks would be called one");
  const former = made("logs");
  expect(() => changes({ vbds: [{ name: "logs", sizeBytes }] }, [former])).toThrow(/`sojourn purge web`/);
  expect(() => changes({ vbds: [{ name: "logs", sizeBytes }] })).toThrow(/is there already: move it away/);
  const kept = [
    { path: join(dirname(former.path), "x"), generation: 1, keptAt: 0, migration: "m", reason: "" },
  ];
  vbds[1] = { ...vbds[1]!, kept };
  expect(() => changes({ removedVbds: ["data"] })).toThrow(/older replicas of disk data are kept/);
});
