/** A replica's file system is not mounted, which leaves an empty mount point. Its files must not count as deleted. */

import { execFileSync, spawnSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdirSync, mkdtempSync, readdirSync, renameSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { describe, expect, onTestFinished, test } from "vitest";
import { missingMountAbove } from "../../../../../../node/data/domains/disks/gate/file-mounts.ts";
import { KeptPoints } from "../../../../../../node/data/replicas/kept-points.ts";
import { BLOCK_SIZE_BYTES } from "../../../../../../protocol/units.ts";
import { mayMount } from "../../../../../privileges.ts";
import { startHosts } from "../../../data-hosts.ts";

const SIZE_BYTES = 128 * BLOCK_SIZE_BYTES;

function newFolder(): string {
  const folder = mkdtempSync(join(tmpdir(), "sj-mounts-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  return folder;
}

/** Mounts a file system that keeps its files while it is not mounted. */
function mountAt(folder: string): { mount(): void; unmount(): void } {
  const drive = newFolder();
  const mount = (): void => void execFileSync("mount", ["--bind", drive, folder]);
  const unmount = (): void => void spawnSync("umount", ["--lazy", folder]);
  mkdirSync(folder, { recursive: true });
  mount();
  onTestFinished(unmount);
  return { mount, unmount };
}

/** The VM has left alpha, whose replica lies on a mount of its own and has two recovery points. */
async function newScene(place: "outside" | "vbds") {
  const { alpha, beta } = await startHosts();
  const folder = place === "vbds" ? alpha.parts.paths.vbds : newFolder();
  const drive = mountAt(folder);
  const file = join(folder, "web.img");
  if (place === "outside") writeFileSync(file, randomBytes(SIZE_BYTES));
  const disk = place === "outside" ? { path: file } : { sizeBytes: SIZE_BYTES };
  const id = await alpha.create({ vbds: [{ name: "root", ...disk }] });
  await alpha.migrate(id, beta);
  await alpha.parts.domains.vbds.sums.endFilling();
  await beta.protect(id, alpha, { keep: 5 });
  await beta.write(id, { block: 2, byte: 2 });
  await beta.tryPoint(id);
  const held = () => new KeptPoints(alpha.parts).held(id);
  return { alpha, beta, id, folder, drive, held, path: await alpha.pathOf(id) };
}

describe.skipIf(!mayMount())("a replica on a mount of its own (needs the right to mount one)", () => {
  test.each(["outside", "vbds"] as const)("%s: stays as it is until the mount is back", async (place) => {
    const { alpha, beta, id, folder, drive, held } = await newScene(place);
    const before = await held();
    expect(before?.older.length).toBeGreaterThan(0);
    await alpha.stop();
    drive.unmount();
    await alpha.start();
    await beta.write(id, { block: 3, byte: 3 });
    await beta.tryPoint(id);
    await expect(beta.migrate(id, alpha)).rejects.toThrow(`${folder} is not mounted`);
    expect(readdirSync(folder)).toEqual([]);
    drive.mount();
    expect(await held()).toEqual(before);
    await beta.tryPoint(id);
    expect((await held())?.older.length).toBeGreaterThan(before!.older.length);
    await beta.migrate(id, alpha);
  });

  test("is made anew if its file was deleted", async () => {
    const { alpha, beta, id, path } = await newScene("outside");
    rmSync(path);
    await beta.migrate(id, alpha);
    expect(await alpha.pathOf(id)).toBe(path);
  });

  test.each(["outside", "vbds"] as const)(
    "%s: can be purged if the mount is gone for good",
    async (place) => {
      const { alpha, beta, id, drive } = await newScene(place);
      drive.unmount();
      await expect(beta.migrate(id, alpha)).rejects.toThrow("is not mounted");
      await alpha.service.domains.purge(id);
      await beta.migrate(id, alpha);
    },
  );
});

test("a mount point of fstab counts for the paths below it, also through links", async () => {
  const folder = newFolder();
  const [vms, link] = [join(folder, "vms"), join(folder, "link")];
  mkdirSync(vms);
  symlinkSync(join(vms, "images"), link);
  for (const path of [join(vms, "web.img"), join(link, "web.img")])
    expect(await missingMountAbove(path, ["/proc", vms])).toBe(vms);
  expect(await missingMountAbove(`${vms}2/web.img`, [vms])).toBeUndefined();
  expect(await missingMountAbove("/proc/web.img", ["/proc"])).toBeUndefined();
});

test("a file that could not be created is recognised when it is back", async () => {
  const { alpha } = await startHosts();
  const { gate } = alpha.parts.domains.vbds;
  const path = join(newFolder(), "images", "web.img");
  const copy = { domain: "d", name: "root", path, sizeBytes: SIZE_BYTES };
  mkdirSync(dirname(path));
  await gate.create(copy);
  renameSync(dirname(path), `${dirname(path)}.away`);
  await expect(gate.create(copy)).rejects.toThrow();
  renameSync(`${dirname(path)}.away`, dirname(path));
  expect((await gate.examine(copy)).foreign).toBeUndefined();
  await expect(gate.create(copy)).rejects.toThrow();
  expect((await gate.examine(copy)).foreign).toBeUndefined();
});
