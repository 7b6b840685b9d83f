import { execFileSync } from "node:child_process";
import { mkdtemp, rm, truncate, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { shortagesOf } from "../../../storage/files/space-left.ts";
import { mayMount } from "../../privileges.ts";

describe.skipIf(!mayMount())("a small file system (needs the right to mount one)", () => {
  let folder: string;
  let vbd: string;
  beforeEach(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-space-"));
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=128m", "tmpfs", folder]);
    vbd = join(folder, "root.raw");
    await writeFile(vbd, "");
  });
  afterEach(async () => {
    execFileSync("umount", [folder]);
    await rm(folder, { recursive: true });
  });

  test("a file system is short of space if its thin vbds can outgrow it, and not if they fit", async () => {
    await truncate(vbd, 64 << 20);
    expect(await shortagesOf({ journal: folder, vbds: [vbd] })).toEqual([]);
    await truncate(vbd, 1 << 30);
    expect(await shortagesOf({ journal: folder, vbds: [vbd] })).toEqual([
      { path: vbd, freeBytes: 128 << 20, growthBytes: 1 << 30 },
    ]);
  });

  test("the journal's file system is reported as short of space before it is full", async () => {
    await writeFile(join(folder, "ballast"), Buffer.alloc(80 << 20));
    const [shortage] = await shortagesOf({ journal: folder, vbds: [] });
    expect(shortage).toEqual({ path: folder, freeBytes: 48 << 20 });
  });
});
