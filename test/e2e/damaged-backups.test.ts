/** Tests the checks of backup folders with the real commands, and with restic. */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import type { FolderReport } from "../../node/archive/backup/folder-report.ts";
import type { Restored } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { flipBit } from "../rot.ts";
import { refusal, sha256, sojourn, sojournJson } from "./hosts.ts";

const MIB = 1 << 20;
const SOUND = { code: 0, ok: true, isComplete: true };

let cluster: Cluster;
let alpha: ClusterHost;
let disk: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha"] });
  alpha = cluster.host("alpha");
  disk = inFolder("disk");
  writeFileSync(disk, randomBytes(9 * MIB));
  truncateSync(disk, 16 * MIB);
  const vbds = [{ name: "root", path: disk }];
  await alpha.call("create", { name: "web", hypervisor: "wasm", memoryBytes: 4 * MIB, vbds, config: "{}" });
  await alpha.call("destroy", { domain: "web" });
});
afterAll(() => cluster?.stop());

const inFolder = (...names: string[]): string => join(cluster.folder, ...names);

async function backUp(folder: string, ...flags: string[]): Promise<{ notes?: string[] }> {
  const { code, stdout, stderr } = await sojourn(alpha, "backup", "web", "--to", folder, ...flags, "--json");
  // After a restore or another program's write, the host does not know what has changed.
  expect({ code, stderr }).toEqual({
    code: 0,
    stderr: expect.stringMatching(/^(.*counts as changed: .*\n)?$/),
  });
  return JSON.parse(stdout) as { notes?: string[] };
}

/** The address is that of no daemon. */
async function check(folder: string, ...flags: string[]): Promise<FolderReport & { code: unknown }> {
  const { code, stdout } = await sojourn(
    alpha,
    "check",
    "--from",
    folder,
    ...flags,
    "--json",
    "--address",
    inFolder("none"),
  );
  return { code, ...(JSON.parse(stdout) as FolderReport) };
}

test("a damaged folder is refused, salvaged and mended; a replaced state is checked too", async () => {
  const [folder, good] = [inFolder("rotten"), sha256(disk)];
  await backUp(folder);
  flipBit(join(folder, "root.raw"), 5000);
  expect(await check(folder)).toMatchObject({
    code: 1,
    files: [{ disk: "root", damaged: [{ offset: 4096, length: 4096 }] }],
  });
  const restore = ["restore", "web", "--yes", "--from"];
  expect((await refusal(alpha, [...restore, folder], "RESTORE_FOLDER")).message).toContain(
    "(bytes 4096-8191)",
  );
  expect(sha256(disk)).toBe(good);

  const { notes, replaced } = await sojournJson<Restored>(alpha, ...restore, folder, "--salvage");
  expect(notes.join()).toContain("(bytes 4096-8191)");
  expect(sha256(disk)).toBe(sha256(join(folder, "root.raw")));
  flipBit(join(replaced!, "root.raw"), MIB);
  await refusal(alpha, [...restore, replaced!], "RESTORE_FOLDER");
  flipBit(join(replaced!, "root.raw"), MIB);
  await sojournJson(alpha, ...restore, replaced!);

  expect((await backUp(folder, "--check")).notes?.join()).toContain("mended: the disk root");
  expect(sha256(join(folder, "root.raw"))).toBe(good);
});

test.skipIf(!isInstalled("restic"))(
  "a folder that restic has restored is checked, also by a sample",
  async () => {
    const folder = inFolder("nightly");
    await backUp(folder);
    const env = { ...process.env, RESTIC_REPOSITORY: inFolder("restic"), RESTIC_PASSWORD: "test" };
    for (const words of [["init"], ["backup", folder], ["restore", "latest", "--target", inFolder("back")]])
      execFileSync("restic", ["--no-cache", ...words], { env });
    const back = inFolder("back", folder);
    expect(await check(back)).toMatchObject(SOUND);
    const sample = await check(back, "--sample", "5%");
    expect(sample).toMatchObject({ ...SOUND, isComplete: false });
    expect(sample.files[0]!.readBytes).toBeLessThan(9 * MIB);
    flipBit(join(back, "root.raw"), 15 * MIB);
    expect(await check(back)).toMatchObject({ code: 1, ok: false });
  },
);
