/** Tests that an owner of a descriptor leaves its number alone once it has closed it: another file gets that number. */

import { closeSync, fstatSync, mkdtempSync, openSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { Changes, ChangesWriter } from "../../../node/formats/backup/changes-file.ts";
import { HeldFile } from "../../../storage/files/held-file.ts";
import { SumReader } from "../../../storage/sums/sum-reader.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-closed-"));
const disk = join(folder, "disk");
writeFileSync(disk, Buffer.alloc(4096));
afterAll(() => rmSync(folder, { recursive: true }));

test.each([
  ["ChangesWriter", () => new ChangesWriter(join(folder, "changes"), () => undefined)],
  ["Changes", () => new Changes(disk, { isSalvage: true })],
  ["HeldFile", () => new HeldFile(disk)],
  ["SumReader", () => new SumReader(disk, { sizeBytes: 4096 })],
])("a second `close` of a %s spares the next file", (_name, make) => {
  const owner = make();
  owner.close();
  const next = openSync(disk, "r+");
  owner.close();
  expect(fstatSync(next).size).toBe(4096);
  closeSync(next);
});
