/** Tests the questions to a disk that hangs. A synchronous call to it would block the test. */

import { existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { lastNodeOf, nodeOfPath } from "../../../storage/files/file-identity.ts";
import { hangs, watchDisks } from "../../../storage/files/hanging-disks.ts";
import { HangingDisk, STORAGE_DAEMON, takeOwnGroup } from "../../../testnet/harness/hanging-disk.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { mayMount } from "../../privileges.ts";

test.skipIf(!mayMount() || !existsSync("/dev/fuse") || !isInstalled(STORAGE_DAEMON))(
  "a file that hangs is told from others, although its path has never answered",
  async () => {
    takeOwnGroup();
    watchDisks({ home: tmpdir(), threads: 4 });
    const folder = mkdtempSync(join(tmpdir(), "sojourn-hanging-"));
    writeFileSync(join(folder, "image"), Buffer.alloc(1 << 20));
    const disk = await HangingDisk.mount(join(folder, "image"), join(folder, "disk"), { isPrivate: true });
    onTestFinished(async () => {
      await disk.remove();
      rmSync(folder, { recursive: true });
    });
    const node = nodeOfPath(disk.path);
    await disk.hang({ secondsMax: 40 });
    // For a second, the kernel still answers `stat` by itself. This probe of another spelling outlasts that.
    expect(await hangs(`${folder}/./disk`)).toBe(true);
    expect(await lastNodeOf(disk.path)).toBe(node);
    expect(disk.isHanging).toBe(true);
  },
);
