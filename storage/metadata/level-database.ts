/**
 * Opens LevelDB under Node, and translates its errors.
 *
 * LevelDB has an option to refuse damaged records (`paranoid_checks`), but its Node binding does not set it. LevelDB
 * then drops all records of a damaged log block, even synced ones, notes that only in its text file `LOG`, and opens as
 * if nothing were missing: in a test, one flipped bit lost 14 of 20 synced records. A lost record may be the handover
 * of a VM, so `LOG` is read after every open.
 */

import { mkdir, readFile, stat } from "node:fs/promises";
import { join } from "node:path";
import { Level } from "level";
import { messageOf } from "../../protocol/errors.ts";
import { isDiskFull } from "../errors.ts";
import { MetadataError } from "./metadata-errors.ts";

export type Database = Level<string, Uint8Array>;

/**
 * The types of `level` include only what browsers support. Under Node the class has more: it can repair a database.
 */
const levelWithRepair = Level as unknown as { repair(location: string): Promise<void> };

/** Throws METADATA_LOCKED if the database is open. Changes no record, even in a damaged database. */
export async function refuseLocked(folder: string): Promise<void> {
  // With these options every open fails, right after LevelDB has tried the lock.
  await new Level(folder, { createIfMissing: false, errorIfExists: true }).open().catch(async (error) => {
    const failure = await openErrorOf(folder, error);
    if (failure.code === "METADATA_LOCKED") throw failure;
  });
}

/** Runs LevelDB's own repair. Throws METADATA_LOCKED, METADATA_CORRUPT, METADATA_FULL, METADATA_UNAVAILABLE. */
export async function repairDatabase(folder: string): Promise<void> {
  // The repair ignores the lock, and would move away the log to which a running daemon writes.
  await refuseLocked(folder);
  try {
    await levelWithRepair.repair(folder);
  } catch (error) {
    throw await openErrorOf(folder, error);
  }
}

/**
 * Opens the database in `folder`, or creates it. Throws METADATA_LOCKED, METADATA_CORRUPT, METADATA_FULL,
 * METADATA_UNAVAILABLE.
 */
export async function openDatabase(folder: string): Promise<Database> {
  try {
    await mkdir(folder, { recursive: true, mode: 0o700 });
    const database: Database = new Level(folder, { keyEncoding: "utf8", valueEncoding: "view" });
    await database.open();
    return database;
  } catch (error) {
    throw await openErrorOf(folder, error);
  }
}

/** Returns how many bytes of records LevelDB dropped when it was last opened. */
export async function bytesDroppedAtOpen(folder: string): Promise<number> {
  // LevelDB starts a new LOG file at every open, so all lines are about the last one.
  const text = await readFile(join(folder, "LOG"), "utf8").catch((error) => {
    throw unavailable(folder, error);
  });
  return text.matchAll(/: dropping (\d+) bytes/g).reduce((sum, match) => sum + Number(match[1]), 0);
}

/** Translates an error from opening the database. LevelDB puts the actual reason into `cause`. */
async function openErrorOf(folder: string, error: unknown): Promise<MetadataError> {
  const reason = error instanceof Error && error.cause !== undefined ? error.cause : error;
  if (codeOf(reason) !== "LEVEL_LOCKED") return metadataErrorOf(folder, reason);
  const holderPid = await lockHolderOf(folder);
  return new MetadataError(
    { code: "METADATA_LOCKED", folder, ...(holderPid === undefined ? {} : { holderPid }) },
    { cause: error },
  );
}

export function metadataErrorOf(folder: string, error: unknown): MetadataError {
  const reason = messageOf(error);
  switch (codeOf(error)) {
    case "LEVEL_CORRUPTION":
      return new MetadataError({ code: "METADATA_CORRUPT", folder, reason }, { cause: error });
    case "LEVEL_DATABASE_NOT_OPEN":
    case "LEVEL_ITERATOR_NOT_OPEN":
      return new MetadataError({ code: "METADATA_CLOSED" }, { cause: error });
    default:
      if (isDiskFull(error)) return new MetadataError({ code: "METADATA_FULL", folder }, { cause: error });
      // If a table or manifest file is missing, that is damage, although the system reports an I/O error.
      if (/No such file or directory$/.test(reason) && /\.(ldb|sst)|MANIFEST/.test(reason)) {
        return new MetadataError({ code: "METADATA_CORRUPT", folder, reason }, { cause: error });
      }
      return unavailable(folder, error);
  }
}

function unavailable(folder: string, error: unknown): MetadataError {
  const reason = messageOf(error);
  return new MetadataError({ code: "METADATA_UNAVAILABLE", folder, reason }, { cause: error });
}

/**
 * Returns the process that holds the lock, if the system can tell (Linux: /proc/locks). Used only in the error
 * message.
 */
async function lockHolderOf(folder: string): Promise<number | undefined> {
  try {
    const [{ ino }, locks] = await Promise.all([stat(join(folder, "LOCK")), readFile("/proc/locks", "utf8")]);
    const line = locks.split("\n").find((text) => text.includes(`:${ino} `));
    const pid = Number(line?.trim().split(/\s+/)[4]);
    return pid > 0 ? pid : undefined;
  } catch {
    return undefined;
  }
}

function codeOf(error: unknown): unknown {
  return error instanceof Error && "code" in error ? error.code : undefined;
}
