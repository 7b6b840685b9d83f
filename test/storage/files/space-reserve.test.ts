import { execFileSync } from "node:child_process";
import { appendFileSync } from "node:fs";
import { mkdtemp, rm, stat, statfs, truncate, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { hasSpace, SpaceReserve } from "../../../storage/files/space-reserve.ts";
import { LevelMetadata } from "../../../storage/metadata/metadata.ts";
import { sourceEntry } from "../../contract/metadata-records.ts";
import { mayMount } from "../../privileges.ts";

const FILE_SYSTEM_BYTES = 4 << 20;

describe.skipIf(!mayMount())("on a small file system of its own (needs the right to mount one)", () => {
  let folder: string;
  let ballast: string;
  beforeEach(async () => {
    folder = await mkdtemp(join(tmpdir(), "sojourn-reserve-"));
    execFileSync("mount", ["-t", "tmpfs", "-o", `size=${FILE_SYSTEM_BYTES}`, "tmpfs", folder]);
    ballast = join(folder, "ballast");
  });
  afterEach(async () => {
    execFileSync("umount", [folder]);
    await rm(folder, { recursive: true });
  });

  const freeBytes = async (): Promise<number> => {
    const { bavail, bsize } = await statfs(folder);
    return bavail * bsize;
  };

  /** Fills the disk, as if another program had written a large file. */
  const fillUp = (): void => {
    try {
      for (;;) appendFileSync(ballast, Buffer.alloc(4096));
    } catch (error) {
      expect(error).toMatchObject({ code: "ENOSPC" });
    }
  };

  test("the reserve takes half of the free space, can give it back, and is created again once there is space", async () => {
    const reserve = new SpaceReserve(folder, join(folder, "reserve"));
    await reserve.renew();
    expect((await stat(join(folder, "reserve"))).size).toBe(FILE_SYSTEM_BYTES / 2);
    fillUp();
    expect(await hasSpace(folder, 4096)).toBe(false);
    await reserve.free();
    expect(await freeBytes()).toBe(FILE_SYSTEM_BYTES / 2);
    expect(await hasSpace(folder, FILE_SYSTEM_BYTES / 2)).toBe(true);
    fillUp();
    await reserve.renew();
    expect(await freeBytes()).toBe(0);
    await truncate(ballast, 0);
    await reserve.renew();
    expect(await freeBytes()).toBe(FILE_SYSTEM_BYTES / 2);
    await reserve.close();
  });

  test("the journal can still be written when other programs have filled the disk, and loses nothing", async () => {
    // The folder is a mount point. So the reserve (a file that is deleted when the disk is full) must be inside the
    // folder: a file beside the folder would be on another file system.
    const reserve = new SpaceReserve(folder, `${folder}.reserve`);
    const metadata = await LevelMetadata.open({ folder, reserve });
    await reserve.renew();
    fillUp();
    const acknowledged: string[] = [];
    const put = async (migration: string): Promise<void> => {
      await metadata.journal.put(sourceEntry(migration));
      acknowledged.push(migration);
    };
    for (let n = 0; n < 50; n++) await put(`full-${n}`);
    // Fill the disk until nothing at all is left.
    let refused = 0;
    while (refused < 3) {
      fillUp();
      await put(`last-${acknowledged.length}`).catch((error: unknown) => {
        expect(error).toMatchObject({ code: "METADATA_FULL", message: expect.stringContaining(folder) });
        refused += 1;
      });
    }
    expect(await metadata.journal.list()).toHaveLength(acknowledged.length);
    await writeFile(ballast, "");
    await put("after");
    await metadata.close();
    const again = await LevelMetadata.open({ folder });
    const found = (await again.journal.list()).map(({ record }) => record.migration);
    expect(found).toEqual(acknowledged.sort());
    await again.close();
  });
});
