import { execFileSync, spawnSync } from "node:child_process";
import { existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import {
  attachLoop,
  detachLoop,
  forgetLoop,
  refusesDiscards,
} from "../../../../node/hypervisors/kernel/loop-device.ts";
import { occupiedBytes } from "../../../../storage/files/path-size.ts";

const MIB = 1 << 20;

/** Loop devices need root and a kernel that has them. */
const hasLoopDevices = process.getuid?.() === 0 && spawnSync("losetup", ["--find"]).status === 0;

describe.skipIf(!hasLoopDevices)("with a loop device on a vbd's file", () => {
  let folder: string;
  let path: string;
  beforeEach(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-loop-"));
    path = join(folder, "vbd");
    writeFileSync(path, Buffer.alloc(MIB, 1), { flush: true });
  });
  afterEach(() => rmSync(folder, { recursive: true }));

  it("the loop device never frees the file's space, and later loop devices of other programs can", async () => {
    const device = await attachLoop(path);
    try {
      expect(refusesDiscards(device)).toBe(true);
      expect(() => execFileSync("blkdiscard", [device], { stdio: "pipe" })).toThrow(/not supported/);
      expect(occupiedBytes(path)).toBeGreaterThanOrEqual(MIB);
      // `forgetLoop` must have no effect here, because the kernel does not remove a device that is in use.
      forgetLoop(device);
      expect(existsSync(device)).toBe(true);
    } finally {
      await detachLoop(device);
      forgetLoop(device);
    }
    const next = execFileSync("losetup", ["--find", "--show", path]).toString().trim();
    expect(refusesDiscards(next)).toBe(false);
    await detachLoop(next);
  });
});
