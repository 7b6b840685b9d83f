/** Tests that a program gets no descriptor of LevelDB, whenever LevelDB opens it. */

import { execFile } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { Level } from "level";
import { expect, onTestFinished, test } from "vitest";
import { withStandardStreamsOnly } from "../../../storage/files/inherited-descriptors.ts";
import { importsOf, sources } from "../../sources.ts";

const run = promisify(execFile);

test("a program has no file of a LevelDB whose threads open new ones all the time", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-descriptors-"));
  // With so small a buffer, nearly every write begins a new log and a new table.
  const database = new Level(folder, { writeBufferSize: 64 << 10 });
  await database.open();
  let isWriting = true;
  const writing = (async () => {
    for (let key = 0; isWriting; key++) await database.put(`${key % 100}`, "x".repeat(64 << 10));
  })();
  onTestFinished(async () => {
    isWriting = false;
    await writing;
    await database.close();
    await rm(folder, { recursive: true });
  });
  const list = ["-l", "/proc/self/fd/"];
  expect((await run("ls", list)).stdout).toContain(folder);
  for (let round = 0; round < 20; round++)
    expect((await run(...withStandardStreamsOnly("ls", list))).stdout).not.toContain(folder);
});

test("the program gets its arguments unchanged, and its exit code is passed on", async () => {
  const words = ["a b", "$HOME", "*", ""];
  const { stdout } = await run(...withStandardStreamsOnly("printf", ["[%s]", ...words]));
  expect(stdout).toBe("[a b][$HOME][*][]");
  await expect(run(...withStandardStreamsOnly("false", []))).rejects.toMatchObject({ code: 1 });
  await expect(run(...withStandardStreamsOnly("no-such-program", []))).rejects.toMatchObject({ code: 127 });
});

test("the control process starts programs only in the places that close its descriptors", () => {
  const files = new Map(sources().map((file) => [file.path, file]));
  const loaded = new Set(["node/daemon.ts"]);
  // The loop also visits what it adds to the set.
  for (const path of loaded)
    for (const { target } of importsOf(files.get(path)!))
      if (target !== undefined && files.has(target) && !/^node\/(data|hypervisors)\//.test(target))
        loaded.add(target);
  expect(loaded.size).toBeGreaterThan(100);
  // `startChild` closes nothing by itself.
  loaded.delete("node/system/child-process.ts");
  const children = [...loaded].filter((path) => /\b(startChild|spawnHere)\(/.test(files.get(path)!.text));
  expect(children.sort()).toEqual(["node/api/consoles/console-methods.ts", "node/system/hooks/run-hook.ts"]);
  const starters = [...loaded].filter((path) =>
    /^import (?!type )[^;]* from "node:child_process"/m.test(files.get(path)!.text),
  );
  expect(starters.sort()).toEqual([
    "node/api/backups/folder-process.ts",
    "node/control/data-process.ts",
    "node/control/maintain/host-machine.ts",
    "node/switch/switch-folder.ts",
    "node/system/run.ts",
    "storage/files/zvols.ts",
  ]);
  // The folder process and the data process close them themselves.
  for (const path of [...starters.slice(2), ...children])
    expect(files.get(path)!.text, path).toMatch(/withStandardStreamsOnly\(/);
  const runners = [...loaded].filter((path) =>
    /^import [^;]*\b(runProgram|qemuImg|runHook)\b[^;]*\/run(-hook)?\.ts"/m.test(files.get(path)!.text),
  );
  expect(runners.length).toBeGreaterThan(1);
  for (const path of runners) expect(files.get(path)!.text, path).toContain("closesDescriptors: true");
});
