/** Tests what happens to the records of a data folder that was moved since its last use. */

import { cp, mkdir, mkdtemp, rename, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { hostPaths } from "../../../node/config/host-paths.ts";
import { LevelMetadata } from "../../../storage/metadata/metadata.ts";
import { historyRecord, replicaRecord, vbdRecord } from "../../contract/metadata-records.ts";

let folder: string;
let first: string;
let second: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sj-moved-"));
  [first, second] = [join(folder, "first"), join(folder, "second", "place")];
  await mkdir(first);
  await mkdir(dirname(second));
});
afterEach(() => rm(folder, { recursive: true, force: true }));

/**
 * Opens the folder as a daemon does when it starts. With `follows: false`, does not adapt the records to a moved
 * folder, like the first release.
 */
async function used<T>(
  dataDir: string,
  use: (metadata: LevelMetadata, before: readonly string[]) => Promise<T>,
  { follows = true } = {},
): Promise<T> {
  const paths = hostPaths(dataDir);
  const metadata = await LevelMetadata.open({ folder: paths.metadata });
  try {
    return await use(metadata, follows ? await metadata.follow(paths) : []);
  } finally {
    await metadata.close();
  }
}

/** Stores the record of a vbd for each path, creates the file there, and gives each vbd to a domain of its own. */
async function store(paths: Record<string, string>, options?: { follows: boolean }): Promise<void> {
  for (const path of Object.values(paths)) {
    await mkdir(dirname(path), { recursive: true });
    await writeFile(path, "");
  }
  const put = async (metadata: LevelMetadata): Promise<void> => {
    const vbds = Object.entries(paths).map(([domain, path]) => vbdRecord({ domain, path }));
    await metadata.journal.commit({ vbds });
  };
  await used(first, put, options);
}

async function pathsIn(dataDir: string): Promise<Record<string, string>> {
  const vbds = await used(dataDir, (metadata) => metadata.vbds.list());
  return Object.fromEntries(vbds.map(({ domain, path }) => [domain, path]));
}

const own = (dataDir: string, domain: string): string => hostPaths(dataDir).vbdFile(domain, "root");

test("after the data folder was moved, records have the new paths of files inside it and keep other paths", async () => {
  const [outside, image] = [join(folder, "disk.img"), join("images", "web.raw")];
  await store({ web: own(first, "web"), db: outside, cache: join(first, image) });
  await rename(first, second);
  expect(await used(second, async (_, before) => before)).toEqual([first]);
  const there = { web: own(second, "web"), db: outside, cache: join(second, image) };
  expect(await pathsIn(second)).toEqual(there);
  expect(await used(second, async (_, before) => before)).toEqual([]);
  await rename(second, first);
  expect(await pathsIn(first)).toEqual({ web: own(first, "web"), db: outside, cache: join(first, image) });
});

test("records of the first release, which did not store the folder's place, get the new paths, too", async () => {
  await store({ web: own(first, "web"), cache: join(first, "images", "web.raw") }, { follows: false });
  await rename(first, second);
  expect(await pathsIn(second)).toEqual({
    web: own(second, "web"),
    cache: join(second, "images", "web.raw"),
  });
});

test("records in a copy of the data folder name the copy's files, even if the original still exists", async () => {
  await store({ web: own(first, "web") });
  await cp(first, second, { recursive: true });
  expect(await pathsIn(second)).toEqual({ web: own(second, "web") });
  expect(await pathsIn(first)).toEqual({ web: own(first, "web") });
});

test("records keep the old path of a file that was not moved with the folder", async () => {
  const stays = join(first, "images", "web.raw");
  await store({ web: own(first, "web"), cache: stays });
  // Move the folder again, to a place inside its earlier place. The new paths then begin with the old path of the
  // folder. So they look as if they still had to be changed, but must not be changed twice.
  const inner = join(first, "sojourn");
  await mkdir(inner);
  for (const part of ["metadata", "vbds"]) await rename(join(first, part), join(inner, part));
  expect(await pathsIn(inner)).toEqual({ web: own(inner, "web"), cache: stays });
  expect(await pathsIn(inner)).toEqual({ web: own(inner, "web"), cache: stays });
});

test("records of a fenced host name the new place of the files that were set aside", async () => {
  await store({ web: own(first, "web") });
  const kept = (dataDir: string): string => `${own(dataDir, "web")}.aside-2-1700000000000`;
  const reasonIn = (dataDir: string): string => `what it had is kept as ${kept(dataDir)}, /dev/vg/web`;
  const fenced = { domain: "web", outcome: "fenced" };
  await used(first, async ({ journal }) => {
    await journal.commit({
      replicas: [replicaRecord({ domain: "web", reason: reasonIn(first) })],
      history: historyRecord({
        ...fenced,
        figures: JSON.stringify({ files: [kept(first), "/dev/vg/web"] }),
      }),
    });
    await journal.commit({ history: historyRecord({ domain: "web", figures: '{"downtimeMs":7}' }) });
  });
  await rename(first, second);
  await used(second, async ({ replicas, history }) => {
    expect((await replicas.get("web", "host-a"))?.reason).toBe(reasonIn(second));
    const [last, before] = await history.list("web");
    expect(JSON.parse(before!.figures)).toEqual({ files: [kept(second), "/dev/vg/web"] });
    expect(last!.figures).toBe('{"downtimeMs":7}');
  });
});
