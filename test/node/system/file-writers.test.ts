/** Tests the kernel's answer to whether a file has a writer. */

import { mkdtemp, open, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { hasNoWriter } from "../../../node/system/file-writers.ts";

test("only a regular file without a writer passes, and readers do not count", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sj-writers-"));
  onTestFinished(() => rm(folder, { recursive: true }));
  const path = join(folder, "disk");
  await writeFile(path, "data");
  await using _reader = await open(path, "r");
  expect(await hasNoWriter(path)).toBe(true);
  const writer = await open(path, "r+");
  expect(await hasNoWriter(path)).toBe(false);
  await writer.close();
  expect(await hasNoWriter(path)).toBe(true);
  expect([await hasNoWriter("/dev/null"), await hasNoWriter(join(folder, "none"))]).toEqual([false, false]);
});
