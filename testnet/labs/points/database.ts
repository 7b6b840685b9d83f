/**
 * A Linux with two ext4 and SQLite (guest/init). The database is on the first vbd and its log on the second. After each
 * row, a tally on the first vbd counts it. So in one instant of both, the tally is the last row or one less.
 */

import { execFile } from "node:child_process";
import { mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";
import { z } from "zod";
import { checkFileSystem, makeFileSystem, tool } from "../../hosts/qemu/guest-disk.ts";
import { type ArchiveEntry, MODE, newcArchive } from "../../hosts/qemu/guest-image.ts";
import { programEntries, programPath } from "../../hosts/qemu/guest-programs.ts";
import type { WriterState } from "./writer.ts";

const run = promisify(execFile);
const SOURCES = join(import.meta.dirname, "guest");
const ROWS_KEPT = 1000;

/** Finds the line in which the guest tells what it has found at its boot. */
export const BOOTED = /(\{"type":"booted".*\})\r*\n/;

const State = z.object({
  last: z.int(),
  first: z.int(),
  count: z.int(),
  tally: z.int(),
  integrity: z.string(),
});

/** Returns the number of the last row. `line` is what guest/state.sql prints. Throws if the disks are not one instant. */
export function stepsOf(line: string): number {
  const parsed = State.safeParse(JSON.parse(line));
  if (!parsed.success) throw new Error(`the database does not open: ${line}`);
  const { last, first, count, tally, integrity } = parsed.data;
  if (integrity !== "ok") throw new Error(`the database is damaged: ${integrity}`);
  if (count !== Math.min(last, ROWS_KEPT) || last - first + 1 !== count)
    throw new Error(`the database has ${count} of the rows ${first} to ${last}`);
  if (tally !== last && tally !== last - 1)
    throw new Error(`one disk is ahead: the log has row ${last}, the tally is ${tally}`);
  return last;
}

/** Makes the images of both vbds in the folder. */
export async function makeDisks(
  folder: string,
  sizeBytes: number,
): Promise<{ name: string; image: string }[]> {
  const [data, log] = ["data", "log"].map((name) => join(folder, name)) as [string, string];
  await Promise.all([mkdir(data), mkdir(log)]);
  const rows =
    "CREATE TABLE rows (slot INTEGER PRIMARY KEY, n UNIQUE, filling); INSERT INTO rows VALUES (1, 1, 0)";
  await run("sqlite3", [join(data, "main.db"), `PRAGMA journal_mode=WAL; ${rows}`]);
  await run("sqlite3", [join(data, "tally.db"), "CREATE TABLE tally (n); INSERT INTO tally VALUES (1)"]);
  await Promise.all([writeFile(join(data, "main.db-wal"), ""), writeFile(join(log, "wal"), "")]);
  for (const files of [data, log]) await makeFileSystem(`${files}.img`, sizeBytes, { folder: files });
  return [
    { name: "data", image: `${data}.img` },
    { name: "log", image: `${log}.img` },
  ];
}

/** Checks copies of both vbds, and changes them. Throws the fault. */
export async function checkDisks(files: readonly string[]): Promise<WriterState> {
  const [data = "", log = ""] = files;
  const heads = await Promise.all(files.map(async (file) => (await tool("dumpe2fs", ["-h", file])).stdout));
  for (const file of files) {
    // Replay the journal, as a mount does. Exit code 1 says that this has changed something.
    await tool("e2fsck", ["-p", "-E", "journal_only", file]).catch((error: { code?: unknown }) => {
      if (error.code !== 1) throw error;
    });
    const { clean, output } = await checkFileSystem(file);
    if (!clean) throw new Error(`e2fsck finds errors: ${output}`);
  }
  const folder = await mkdtemp(join(dirname(data), "files-"));
  await tool("debugfs", ["-R", `rdump / ${folder}`, data]);
  await tool("debugfs", ["-R", `dump /wal ${join(folder, "main.db-wal")}`, log]);
  const { stdout } = await run("sqlite3", ["-bail", "main.db", `.read ${join(SOURCES, "state.sql")}`], {
    cwd: folder,
  });
  await rm(folder, { recursive: true });
  return { steps: stepsOf(stdout), isClean: heads.every((head) => !head.includes("needs_recovery")) };
}

/**
 * Returns an archive to append to a guest's initramfs. The kernel unpacks one archive after the other, so this one replaces
 * the guest's first process.
 */
export async function databaseArchive(
  more: readonly ArchiveEntry[],
  programs: readonly string[] = [],
): Promise<Buffer> {
  const entries = [
    ...(await programEntries([await programPath("sqlite3"), ...programs])),
    ...more,
    { path: "init", mode: MODE.executable, data: await readFile(join(SOURCES, "init")) },
    { path: "state.sql", mode: MODE.file, data: await readFile(join(SOURCES, "state.sql")) },
  ];
  return gzipSync(newcArchive(entries), { level: 1 });
}
