import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { KnownEnds } from "../../../node/hypervisors/known-ends.ts";

const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const spec = { id: ID, name: "web", memoryBytes: 0, config: "", vbds: [] };
let runDir: string;
let folder: DomainFolder;
let ends: KnownEnds;

beforeEach(async () => {
  runDir = await mkdtemp(join(tmpdir(), "sojourn-ends-"));
  folder = new DomainFolder({ runDir, id: ID });
  ends = new KnownEnds();
});
afterEach(() => rm(runDir, { recursive: true }));

test("how a guest has ended is read once, and forgotten as soon as the domain is started again", async () => {
  await folder.create(ID, { mode: "boot", spec });
  expect([ends.of(folder), await ends.read(folder)]).toEqual([undefined, undefined]);
  folder.writeExit({ state: "crashed", detail: "a panic" });
  // An earlier daemon may have written the file, so it has to be read first.
  expect(ends.of(folder)).toBeUndefined();
  await ends.read(folder);
  expect(ends.of(folder)).toEqual({ state: "crashed", detail: "a panic" });
  await folder.create(ID, { mode: "boot", spec });
  folder.writeExit({ state: "shutoff" });
  expect([ends.of(folder), await ends.read(folder)]).toEqual([undefined, { state: "shutoff" }]);
  await folder.create(ID, { mode: "boot", spec });
  expect(ends.of(folder)).toBeUndefined();
});

test("a domain without a folder is off", async () => {
  expect(ends.of(folder)).toEqual({ state: "shutoff" });
  await folder.create(ID, { mode: "incoming", spec });
  expect(ends.of(folder)).toBeUndefined();
});
