import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import {
  changeOf,
  identified,
  wereChangedBeforeStart,
} from "../../../../../node/data/domains/disks/vbd-identity.ts";
import type { VbdRecord } from "../../../../../storage/metadata/records.ts";

it("a device is doubted after a reboot, but nobody is blamed unless its blocks differ", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-identity-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const path = join(folder, "volume");
  writeFileSync(path, Buffer.alloc(8192, 1));
  const vbd = await identified({ domain: "web", name: "vda", path, sizeBytes: 8192 } as VbdRecord);
  Object.assign(vbd.identity!, { taken: { bootId: "an earlier boot", sectors: 16 } });
  expect(await changeOf(vbd)).toMatch(/^its host was booted since/);
  writeFileSync(path, Buffer.alloc(8192, 2));
  expect(await changeOf(vbd)).toMatch(/^it was modified by someone else/);
});

it.each([
  [{ 7: "100" }, false],
  [{ 7: "200" }, true],
  [{ 7: "50" }, false],
  [{ 8: "100" }, true],
  [{}, false],
])("if libvirt's hook has noted %j, a file was changed before the start: %s", (ctimes, isChanged) => {
  const vbds = [{ identity: { inode: "7", ctimeNs: "100" } }, { identity: { inode: "0" } }, {}];
  expect(wereChangedBeforeStart(vbds, new Map(Object.entries(ctimes)))).toBe(isChanged);
});
