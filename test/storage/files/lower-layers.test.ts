/** Tests that a change below a device is noticed. Folders stand in for the sysfs of LVM, and scripts for ZFS. */

import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, describe, expect, it, vi } from "vitest";
import { compareIdentity, fingerprint, isUncountedAndAlike } from "../../../storage/files/file-identity.ts";
import { isThinVolume, stateBelow } from "../../../storage/files/lower-layers.ts";
import { zvolStateOf } from "../../../storage/files/zvols.ts";
import { hasLoopDevices, loopDeviceOn } from "../../loop-devices.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-below-"));
afterAll(() => {
  vi.unstubAllEnvs();
  rmSync(folder, { recursive: true });
});

function put(name: string, text: string | Buffer): string {
  const path = join(folder, name);
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, text, { mode: 0o755 });
  return path;
}

describe.skipIf(!hasLoopDevices())("a loop device", () => {
  it("a write to its file that misses all samples leads to a comparison, and proves no foreign write", async () => {
    const file = put("backing", Buffer.alloc(2 << 20));
    using device = loopDeviceOn(file);
    // Sample only the first half, and change the second.
    const identify = () => fingerprint(device.path, { seed: "s", sizeBytes: 1 << 20 });
    const before = await identify();
    expect(compareIdentity(before, await identify())).toBeUndefined();
    writeFileSync(file, Buffer.alloc(2 << 20).fill(1, 1 << 20), { flag: "r+" });
    const after = await identify();
    expect(compareIdentity(before, after)).toContain("below it has changed");
    expect(isUncountedAndAlike(before, after)).toBe(true);

    writeFileSync(device.path, Buffer.alloc(4096), { flag: "r+" });
    const written = await identify();
    expect(compareIdentity(after, written)).toContain("it was written since");
    expect(isUncountedAndAlike(after, written)).toBe(false);
  });

  it("an identity of 0.5.0, which says nothing of the layers below, still matches", async () => {
    using device = loopDeviceOn(put("older", Buffer.alloc(1 << 20)));
    const now = await fingerprint(device.path, { seed: "s" });
    const { bootId, sectors } = now.taken!;
    expect(compareIdentity({ ...now, taken: { bootId, sectors } }, now)).toBeUndefined();
  });
});

it("a merged LVM snapshot changes the state, but a write to another volume of the group does not", async () => {
  const counted = (sectors: number): string => `0 0 0 0 0 0 ${sectors} 0 0 0 0 0 0 0`;
  const [real, disk] = ["dm-1/slaves/dm-0", "dm-1/slaves/dm-0/slaves/sda"];
  const state = (): Promise<string> => stateBelow(join(folder, "dm-1"));
  put("dm-1/diskseq", "7");
  put(`${real}/dm/uuid`, "LVM-abc-real");
  put(`${real}/stat`, counted(1));
  put(`${disk}/stat`, counted(1));
  const first = await state();
  put(`${disk}/stat`, counted(2));
  expect(await state()).toBe(first);
  put(`${real}/stat`, counted(2));
  const second = await state();
  put("dm-1/diskseq", "8");
  expect(new Set([first, second, await state()]).size).toBe(3);
});

it("a loop device whose file is out of reach never counts as unchanged", async () => {
  const loop = dirname(dirname(put("loop9/loop/backing_file", join(folder, "elsewhere"))));
  expect(await stateBelow(loop)).not.toBe(await stateBelow(loop));
});

it("a volume is thin if only a thin pool lies below it", () => {
  put("dm-5/slaves/dm-4/dm/uuid", "LVM-abc-tpool");
  expect([isThinVolume(join(folder, "dm-5")), isThinVolume(join(folder, "dm-4"))]).toEqual([true, false]);
  put("dm-5/slaves/dm-6/dm/uuid", "LVM-origin-real");
  expect(isThinVolume(join(folder, "dm-5"))).toBe(false);
});

it("a zvol's state changes with a rollback, but not with a new snapshot", async () => {
  const links = join(folder, "zvol");
  mkdirSync(join(links, "tank"), { recursive: true });
  symlinkSync("../../zd16", join(links, "tank/web"));
  put("bin/zpool", `#!/bin/sh\necho "$*" >>${folder}/synced`);
  put("bin/zfs", `#!/bin/sh\ncat ${folder}/listed`);
  vi.stubEnv("PATH", `${folder}/bin:${process.env.PATH}`);
  /** The arguments are `written` of the zvol, then of each snapshot. */
  const stateWith = (...written: number[]): Promise<string> => {
    put("listed", written.map((bytes, at) => `tank/web${at ? `@${at}` : ""}\t${at}\t${bytes}\n`).join(""));
    return zvolStateOf("zd16", "100", links);
  };
  const before = await stateWith(4096, 900);
  expect(await stateWith(0, 900, 4096)).toBe(before);
  expect(await stateWith(0, 900, 4096, 0)).toBe(before);
  expect(await stateWith(0, 900)).not.toBe(before);
  expect(await stateWith(0, 900, 4096, 4096)).not.toBe(before);
  expect(readFileSync(join(folder, "synced"), "utf8")).toBe("sync tank\n");
  rmSync(join(folder, "listed"));
  expect(await zvolStateOf("zd16", "100", links)).not.toBe(await zvolStateOf("zd16", "100", links));
});
