import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { z } from "zod";
import { JsonFile, type JsonFileOptions } from "../../../node/system/json-file.ts";

let folder: string;
let path: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-json-"));
  path = join(folder, "numbers.json");
});
afterEach(() => rmSync(folder, { recursive: true, force: true }));

function open(options: Partial<JsonFileOptions<number[]>> = {}): JsonFile<number[]> {
  return new JsonFile(path, { schema: z.array(z.int()), empty: [], ...options });
}

test("concurrent changes are all stored, and an unchanged value is not written", async () => {
  const file = open();
  await file.change(() => []);
  expect(existsSync(path)).toBe(false);
  await Promise.all([1, 2, 3].map((number) => file.change((numbers) => [...numbers, number])));
  expect(open().read()).toEqual([1, 2, 3]);
});

test.each(["[1,", '["one"]'])("the damaged file %s counts as empty only with onDamage", async (text) => {
  writeFileSync(path, text);
  await expect(open().change(() => [1])).rejects.toThrow();
  expect(readFileSync(path, "utf8")).toBe(text);
  const onDamage = vi.fn();
  const file = open({ onDamage });
  expect([file.read(), file.read()]).toEqual([[], []]);
  expect(onDamage).toHaveBeenCalledOnce();
});

test("a change that cannot be written holds only if it is assumed, and is then written later", async () => {
  const file = open();
  rmSync(folder, { recursive: true });
  await expect(file.change(() => [1])).rejects.toThrow();
  expect(file.read()).toEqual([]);
  await expect(file.change(() => file.assume([2]))).rejects.toThrow();
  mkdirSync(folder);
  await file.change((numbers) => [...numbers]);
  expect(open().read()).toEqual([2]);
  await file.change(() => [3]);
  expect(file.read()).toEqual([3]);
});

test("a shared file shows the changes of another process", async () => {
  const file = open({ isShared: true });
  await file.change(() => [1]);
  writeFileSync(path, "[2]");
  expect(file.read()).toEqual([2]);
});
