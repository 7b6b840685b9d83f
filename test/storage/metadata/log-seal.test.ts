import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { openDatabase } from "../../../storage/metadata/level-database.ts";
import { LevelStore } from "../../../storage/metadata/level-store.ts";

let folder: string;

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-seal-"));
  const store = await LevelStore.open(folder);
  await store.write([{ type: "put", key: "handover", value: Buffer.alloc(100, 1) }], { sync: true });
  await store.close();
});
afterEach(() => rmSync(folder, { recursive: true }));

test.each([
  ["has lost its end", (bytes: Buffer) => bytes.subarray(0, -1)],
  ["reads as zeroes", (bytes: Buffer) => bytes.fill(0)],
  ["has a flipped bit in its last record's length", (bytes: Buffer) => bytes.fill(1, 5, 6)],
])("a journal that was closed is refused if its log %s", async (_, damage) => {
  const log = join(folder, readdirSync(folder).find((name) => name.endsWith(".log"))!);
  writeFileSync(log, damage(readFileSync(log)));
  for (const _attempt of ["first", "again"])
    await expect(LevelStore.open(folder)).rejects.toMatchObject({ code: "METADATA_RECORDS_DROPPED" });
});

test("a version that knows no seal may write in between", async () => {
  const earlier = await openDatabase(folder);
  await earlier.put("more", Uint8Array.of(2));
  await earlier.close();
  const store = await LevelStore.open(folder);
  expect(await store.keys({ prefix: "" })).toEqual(["handover", "more"]);
  await store.close();
});
