/** Tests that `doctor` names an image folder in which another host has made a disk. */

import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { examineSharing } from "../../../../node/cli/doctor/shared-folder.ts";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { withGate } from "../../data/domains/disks/gate/lone-gate.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";

test("only a disk of one of the cluster's VMs that this host knows nothing of shows a shared folder", async () => {
  const dataDir = mkdtempSync(join(tmpdir(), "sj-shared-"));
  onTestFinished(() => rmSync(dataDir, { recursive: true }));
  const folder = join(dataDir, "images");
  mkdirSync(folder);
  const path = join(folder, `sojourn-${ID}-vda.img`);
  writeFileSync(path, "a disk");
  const found = async (facts: object = {}): Promise<string> =>
    (await examineSharing(folder, { dataDir, vms: [ID], used: [], ...facts }))
      .map((each) => each.found)
      .join();
  expect(await found()).toMatch(/shared with another host, which has made sojourn-/);
  expect([await found({ vms: [] }), await found({ used: [path] })]).toEqual(["", ""]);

  const host = withGate({ self: "A", metadata: new MemoryMetadata(), paths: hostPaths(dataDir) });
  await host.domains.vbds.gate.accept([{ domain: ID, name: "vda", path }]);
  expect(await found()).toBe("");
  writeFileSync(`${path}.1`, "another host's replica");
  expect(await found()).toMatch(/vda\.img\.1$/);
});
