import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, expect, test } from "vitest";
import { makeSystemDisk } from "../../../testnet/hosts/xen/system-disk.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-system-disk-"));
afterEach(() => rmSync(folder, { recursive: true }));

test("a Debian host's disk has a file system and room for a volume group, as its kernel will see them", async () => {
  const path = join(folder, "disk");
  await makeSystemDisk(path, { dom0: "debian", sizeBytes: 64 << 20 });
  const run = (command: string, ...args: string[]): string =>
    execFileSync(command, args, {
      encoding: "utf8",
      env: { ...process.env, PATH: `${process.env.PATH}:/usr/sbin:/sbin` },
    });
  const deps = run("partx", "--noheadings", "--raw", "--output", "NR,START,SECTORS,TYPE", path);
  expect(deps.trim().split("\n")).toEqual(["1 2048 63488 0x83", "2 65536 65536 0x8e"]);
  expect(run("dumpe2fs", "-h", `${path}?offset=${2048 * 512}`)).toMatch(/^Block count: +31744$/m);
});
