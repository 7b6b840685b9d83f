/**
 * Real LVM on a loop device. It changes only its metadata, so the kernel needs no device mapper.
 * `test/kernel/logical-volumes.ts` has active volumes and whole hosts.
 */

import { execSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, onTestFinished, test, vi } from "vitest";
import { refuseFullStore } from "../../node/data/domains/copies/arriving-places.ts";
import {
  ALLOW_ALL_WRITES,
  allowWrites,
  forbidWrites,
  readOnlyVersions,
} from "../../node/hypervisors/read-only-volumes.ts";
import { lvmReport } from "../../node/hypervisors/volume-commands.ts";
import { volumeStoreOf } from "../../node/hypervisors/volume-stores.ts";
import { adminPath } from "../../node/system/run.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { hasLoopDevices, loopDeviceOn } from "../loop-devices.ts";

function sh(script: string): void {
  execSync(script, { stdio: "pipe", env: { ...process.env, PATH: adminPath() } });
}

/** Makes the volumes a, b and c, and returns the UUIDs of the first two. LVM sees no other device. */
async function makeVolumes(): Promise<string[]> {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-lvm-"));
  sh(`truncate -s 32M ${folder}/drive`);
  const loop = loopDeviceOn(join(folder, "drive"));
  onTestFinished(() => {
    vi.unstubAllEnvs();
    loop[Symbol.dispose]();
    rmSync(folder, { recursive: true });
  });
  const settings = [
    `devices { global_filter = [ "a|^${loop.path}$|", "r|.*|" ] hints = "none" }`,
    `global { activation = 0 locking_dir = "${folder}" }`,
  ];
  writeFileSync(join(folder, "lvm.conf"), `${settings.join("\n")}\n`);
  vi.stubEnv("LVM_SYSTEM_DIR", folder);
  sh(`vgcreate copies ${loop.path}`);
  for (const name of "abc") sh(`lvcreate --activate n --zero n --extents 1 --name ${name} copies`);
  return (await lvmReport("lvs", "lv_uuid", "copies/a", "copies/b")).flat();
}

/** Each volume's permission, `r` or `w`, followed by `*` if it has a tag. */
async function states(): Promise<string> {
  const rows = await lvmReport("lvs", "lv_attr,lv_tags", "copies");
  return rows.map(([attributes, tags]) => `${attributes![1]}${tags ? "*" : ""}`).join(" ");
}

describe.skipIf(!hasLoopDevices() || !isInstalled("lvmconfig"))("read-only volumes", () => {
  test("keep their version only until one is made writable, however briefly", async () => {
    const uuids = await makeVolumes();
    await forbidWrites(uuids);
    expect(await states()).toBe("r* r* w");
    const versions = await readOnlyVersions(uuids);
    expect([...versions.keys()]).toEqual(uuids);
    await forbidWrites(uuids);
    expect(await readOnlyVersions(uuids)).toEqual(versions);

    sh("lvchange -prw copies/a copies/b && lvchange -pr copies/a");
    const later = await readOnlyVersions(uuids);
    expect([...later.keys()]).toEqual([uuids[0]]);
    expect(later.get(uuids[0]!)).not.toBe(versions.get(uuids[0]!));
    await allowWrites(uuids);
    expect(await states()).toBe("w w w");
  });

  test("of the administrator stay read-only, also at the package's removal", async () => {
    const uuids = await makeVolumes();
    sh("lvchange -pr copies/b");
    for (const undo of [() => allowWrites(uuids), () => sh(ALLOW_ALL_WRITES)]) {
      await forbidWrites(uuids);
      expect(await states()).toBe("r* r w");
      await undo();
      await undo();
      expect(await states()).toBe("w r w");
    }
  });
});

describe.skipIf(!hasLoopDevices() || !isInstalled("lvmconfig"))("a volume group as a store", () => {
  const volumes = volumeStoreOf({ volumeGroup: "copies" })!;
  const copy = { domain: "d", name: "vda", path: "/dev/copies/sojourn-d-vda", sizeBytes: 16 << 20 };
  const fits = (): Promise<unknown> =>
    refuseFullStore({ manager: undefined, volumes }, [copy], { hostName: "beta", dataBytes: 0 });

  test("keeps a volume that has a thick snapshot, and names the snapshot", async () => {
    await makeVolumes();
    sh("lvconvert --yes --zero n --type snapshot copies/a copies/b");
    await expect(volumes.remove("a")).rejects.toThrow(/copies.a has the snapshots b.*lvremove copies.b/);
    await volumes.remove("c");
    expect((await volumes.state()).names).toEqual(["a", "b"]);
  });

  test("counts a volume whose zeroing was interrupted as free space", async () => {
    await makeVolumes();
    sh("lvcreate --activate n --zero n --extents 4 --name new-sojourn-d-vda copies");
    await fits();
    await volumes.remove("sojourn-d-vda");
    expect((await volumes.state()).names).toEqual(["a", "b", "c"]);
  });

  test("names the command that activates a replica, although the group is full", async () => {
    await makeVolumes();
    sh("lvcreate --activate n --zero n --extents 4 --name sojourn-d-vda copies");
    await expect(fits()).rejects.toThrow("lvchange --activate y copies/sojourn-d-vda");
  });
});
