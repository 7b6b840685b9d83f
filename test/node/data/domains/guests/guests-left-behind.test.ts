import { mkdir, mkdtemp, rename, rm, symlink } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { refuseGuestsLeftBehind } from "../../../../../node/data/domains/guests/guests-left-behind.ts";
import { DomainFolder } from "../../../../../node/hypervisors/domain-folder.ts";
import { domainRecord } from "../../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";

let folder: string;
let first: string;
let second: string;
const metadata = new MemoryMetadata();

/** Creates a domain in the first data folder. The process of this test takes the place of its guest. */
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sj-left-"));
  [first, second] = [join(folder, "first"), join(folder, "second")];
  const record = domainRecord();
  await metadata.domains.put(record, { sync: true });
  const { runDir, nbdSocket: socketPath } = hostPaths(first);
  const guest = new DomainFolder({ runDir, id: record.id });
  const vbds = [{ name: "root", sizeBytes: 4096, socketPath, exportName: "root-1-t" }];
  await guest.create(record.id, { mode: "boot", spec: { ...record, vbds } });
  guest.writeProcess();
});
afterEach(() => rm(folder, { recursive: true, force: true }));

function start(dataDir: string): Promise<void> {
  return refuseGuestsLeftBehind({ metadata, paths: hostPaths(dataDir), hypervisors: new Map() });
}

test("a data folder that was moved while its guests run is refused until a link leads to it", async () => {
  await start(first);
  await rename(first, second);
  await expect(start(second)).rejects.toMatchObject({
    code: "DATA_FOLDER_MOVED",
    message: expect.stringContaining("web"),
    remedy: expect.stringContaining(`\`ln -s ${second} ${first}\``),
  });
  await symlink(second, first);
  await start(second);
  await start(first);
});

test("a data folder is refused if its guests write to another copy of it", async () => {
  await rename(first, second);
  await mkdir(first);
  await expect(start(second)).rejects.toMatchObject({
    remedy: expect.stringContaining(`\`sojourn up --data-dir ${first}\``),
  });
});

test("a data folder that was moved after its guests had ended is accepted", async () => {
  const { id } = domainRecord();
  new DomainFolder({ runDir: hostPaths(first).runDir, id }).writeProcess(2 ** 22 + 1);
  await rename(first, second);
  await start(second);
});
