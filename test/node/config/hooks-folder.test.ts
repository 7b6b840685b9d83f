import { chmod, mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { strayFiles, warningsOfHooks } from "../../../node/config/hooks-folder.ts";

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-hooks-"));
});
afterEach(() => rm(folder, { recursive: true }));

async function put(...names: string[]): Promise<void> {
  for (const name of names) await writeFile(join(folder, name), "#!/bin/sh\n", { mode: 0o755 });
}

async function warnings(): Promise<string[]> {
  const found = await warningsOfHooks({ dataDir: "/data", hooks: { folder, timeoutMs: 1 } });
  return found.map((warning) =>
    `${warning.found}; ${warning.costs}: ${warning.remedy}`.replaceAll(`${folder}/`, ""),
  );
}

test.each([
  ["premigrate", "pre-migrate"],
  ["pre-migrate.sh.txt", "pre-migrate"],
  ["Pre_Migrate", "pre-migrate"],
  ["pre-migration.py", "pre-migrate"],
  ["10-pre-migrate", "pre-migrate"],
  ["pre-migrate ", "pre-migrate"],
  ["before-migrate", "pre-migrate"],
  ["pre-migrte.sh", "pre-migrate"],
  ["prefreeze", "pre-freeze"],
  ["post-resumed", "post-resume"],
  ["postmigrate", "post-migrate"],
  ["fail.sh", "failed"],
  ["migration-failed", "failed"],
  ["lib.sh", undefined],
  ["post.sh", undefined],
])("the file %s is no hook, and was probably meant to be %s", async (name, meant) => {
  await put(name, "README", "pre-migrate~", "pre-freeze.disabled", "pre-migrate.dpkg-old", ".git", "failed");
  expect(await strayFiles(folder)).toEqual([{ name, meant }]);
});

test("status names a file that was meant to be a hook, unless there is that hook, too", async () => {
  await put("premigrate", "lib.sh");
  expect(await warnings()).toEqual([
    "premigrate does not have the name of a hook; it never runs: `mv premigrate pre-migrate`",
  ]);
  await put("pre-migrate");
  expect(await warnings()).toEqual([]);
});

test("status names a hook that cannot run, and a folder of hooks that the configuration names and that is missing", async () => {
  await put("post-resume");
  await chmod(join(folder, "post-resume"), 0o644);
  await mkdir(join(folder, "pre-migrate"));
  expect(await warnings()).toEqual([
    expect.stringMatching(/^the hook pre-migrate is a folder; it prevents every migration/),
    expect.stringMatching(/^the hook post-resume cannot be executed; it fails each time/),
  ]);
  const missing = join(folder, "none");
  expect(await warningsOfHooks({ dataDir: missing, hooks: { timeoutMs: 1 } })).toEqual([]);
  expect(await warningsOfHooks({ dataDir: "/data", hooks: { folder: missing, timeoutMs: 1 } })).toEqual([
    expect.objectContaining({ found: `hooks.folder names ${missing}, which does not exist` }),
  ]);
});
