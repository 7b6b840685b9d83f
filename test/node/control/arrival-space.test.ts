import { mkdirSync, mkdtempSync, rmSync, statfsSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, expect, test } from "vitest";
import type { NodeConfig } from "../../../node/config/config.ts";
import { hostPaths } from "../../../node/config/host-paths.ts";
import { ArrivalSpace } from "../../../node/control/arrival-space.ts";
import { HOOK_PATH } from "../../../node/hypervisors/libvirt/elsewhere.ts";

const root = mkdtempSync(join(tmpdir(), "sojourn-space-"));
afterAll(() => rmSync(root, { recursive: true }));

test("a host that is set up for libvirt counts the space of libvirt's image folder", async () => {
  // No file can be created in /proc, so it stands for a full file system.
  const config = { libvirt: { imageFolder: "/proc" }, xen: {} } as NodeConfig;
  const space = new ArrivalSpace({ config, paths: hostPaths(root), root });
  expect(statfsSync("/proc").bavail).toBe(0);
  expect(await space.freeBytes()).toBeGreaterThan(0);
  mkdirSync(dirname(join(root, HOOK_PATH)), { recursive: true });
  writeFileSync(join(root, HOOK_PATH), "");
  expect(await space.freeBytes()).toBe(0);
  expect(await space.folders()).toMatchObject([{ folder: root }, { folder: "/proc", freeBytes: 0 }]);
});
