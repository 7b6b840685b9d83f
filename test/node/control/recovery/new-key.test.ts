/**
 * OWNERSHIP.md §15.6: tests a data folder whose host has got a new key, and so counts as another host. The domains of
 * the old host then have no owner, but can be adopted (taken over) here. The copies in the folder belong to the new
 * host.
 */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { takeOverFolder } from "../../../../node/control/recovery/new-key.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { NOBODY } from "../../../../protocol/recovery.ts";
import { LevelMetadata } from "../../../../storage/metadata/metadata.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";

let folder: string;
let metadata: LevelMetadata;

beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sj-new-key-"));
  metadata = await LevelMetadata.open({ folder });
  await takeOverFolder(metadata, "old", NO_LOG);
  await metadata.domains.put(domainRecord({ id: "mine", name: "mine", owner: "old", generation: 3 }), {
    sync: true,
  });
  await metadata.domains.put(domainRecord({ id: "away", name: "away", owner: "beta", state: "away" }), {
    sync: true,
  });
  const copy = {
    domain: "away",
    host: "old",
    generation: 4,
    updatedAt: 0,
    state: "whole",
    reason: "",
  } as const;
  await metadata.replicas.put(copy, { sync: true });
});
afterEach(async () => {
  await metadata.close();
  await rm(folder, { recursive: true, force: true });
});

test("a host that starts with the same key keeps its domains", async () => {
  await takeOverFolder(metadata, "old", NO_LOG);
  expect(await metadata.domains.get("mine")).toMatchObject({ owner: "old", generation: 3 });
});

test("with a new host key, the folder's domains have no owner, and its copies belong to the new host", async () => {
  await takeOverFolder(metadata, "new", NO_LOG);
  expect(await metadata.domains.get("mine")).toMatchObject({ owner: NOBODY, generation: 4, state: "away" });
  expect(await metadata.replicas.get("mine", "new")).toMatchObject({ generation: 3, state: "whole" });
  expect(await metadata.domains.get("away")).toMatchObject({ owner: "beta" });
  expect((await metadata.replicas.list("away")).map(({ host }) => host)).toEqual(["new"]);
  await takeOverFolder(metadata, "new", NO_LOG);
  expect(await metadata.domains.get("mine")).toMatchObject({ owner: NOBODY, generation: 4 });
});
