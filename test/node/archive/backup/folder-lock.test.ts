import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { BackupFolder } from "../../../../node/archive/backup/backup-folder.ts";
import { isFolderLocked, LOCK_FILE, lockFolder } from "../../../../node/archive/backup/folder-lock.ts";

let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-lock-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

/** Takes the lock as another host does, of which this one sees only the file. Exits with 1 if it is taken. */
function otherHost() {
  return spawn("flock", ["--nonblock", join(folder, LOCK_FILE), "sh", "-c", "echo locked; cat"]);
}

test("a folder that another host uses is refused, and is free when that host's command has ended", async () => {
  const other = otherHost();
  try {
    await once(other.stdout, "data");
    await expect(BackupFolder.open(folder)).rejects.toThrow("another backup or a restore uses the folder");
    expect(await lockFolder(folder, { writes: false })).toBeUndefined();
    expect(await isFolderLocked(folder)).toBe(true);
  } finally {
    other.stdin.end();
    await once(other, "exit");
  }
  expect(await isFolderLocked(folder)).toBe(false);
  await (await BackupFolder.open(folder)).close();
  expect(readdirSync(folder)).toEqual([]);
});

test.each([true, false])(
  "another host cannot take a folder that is in use here (written: %s)",
  async (writes) => {
    const unlock = await lockFolder(folder, { writes });
    const other = otherHost();
    other.stdin.end();
    const [code] = await once(other, "exit");
    unlock!();
    expect(code).toBe(1);
  },
);

test("if the lock file cannot be made, a backup is refused, and a restore keeps out this host's commands", async () => {
  writeFileSync(join(folder, "other"), "kept");
  symlinkSync("other", join(folder, LOCK_FILE));
  await expect(BackupFolder.open(folder)).rejects.toThrow(`its ${LOCK_FILE} cannot be created`);
  const unlock = await lockFolder(folder, { writes: false });
  expect(await isFolderLocked(folder)).toBe(true);
  unlock!();
  expect(readFileSync(join(folder, LOCK_FILE), "utf8")).toBe("kept");
});
