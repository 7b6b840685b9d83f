/**
 * The operator's last resort for a damaged metadata folder. It never runs by itself, because the repaired records may
 * be outdated: a VM that was handed over may look as if this host still owned it.
 */

import { cp, mkdir, rm, stat, writeFile } from "node:fs/promises";
import { dirname } from "node:path";
import { messageOf } from "../../protocol/errors.ts";
import { syncPath } from "../blocks/layer-file.ts";
import { unlessMissing } from "../files/missing.ts";
import { metadataErrorOf, refuseLocked } from "./level-database.ts";
import { LevelStore } from "./level-store.ts";
import { MetadataError } from "./metadata-errors.ts";
import { RecordSpace } from "./record-space.ts";
import { DamageRecord, RepairRecord, SchemaRecord } from "./records.ts";
import { SCHEMA } from "./schema.ts";

/**
 * Copies the whole folder next to itself, then lets LevelDB repair it. `LevelMetadata.repaired` names the copy from
 * then on. The repair counts as unfinished until the caller calls `finishRepair`.
 * Throws METADATA_LOCKED, METADATA_CORRUPT, METADATA_FULL, METADATA_UNAVAILABLE.
 */
export async function repairMetadata(folder: string): Promise<{ copy: string }> {
  await refuseLocked(folder);
  const copy = await copyAside(folder);
  try {
    await writeFile(unfinishedMark(folder), "", { mode: 0o600, flush: true });
    await syncPath(dirname(folder));
  } catch (error) {
    throw metadataErrorOf(folder, error);
  }
  const store = await LevelStore.repair(folder);
  try {
    const schema = new RecordSpace(store, "meta", SchemaRecord);
    const damage = new RecordSpace(store, "meta", DamageRecord);
    const repair = new RecordSpace(store, "meta", RepairRecord);
    const operations = [damage.remove("damage"), repair.put(["repair"], { copy })];
    // The schema version is the oldest record, so it is among the first to be lost. Writing the current version is
    // safe: if the other records are of another version, they fail their checks when they are read.
    if (!(await isReadable(schema))) operations.push(schema.put(["schema"], { version: SCHEMA.version }));
    await store.write(operations, { sync: true });
  } finally {
    await store.close();
  }
  return { copy };
}

/** Lets a daemon use the folder again. Call this once the repaired records are safe to act on. */
export async function finishRepair(folder: string): Promise<void> {
  await rm(unfinishedMark(folder), { force: true });
  await syncPath(dirname(folder));
}

/** Whether a repair is running, or was interrupted. The records may then look sound although they are outdated. */
export async function isRepairUnfinished(folder: string): Promise<boolean> {
  return (await stat(unfinishedMark(folder)).catch(unlessMissing)) !== undefined;
}

/** The mark is a file beside the database, because it must exist before LevelDB's repair changes anything. */
function unfinishedMark(folder: string): string {
  return `${folder}.repair-unfinished`;
}

async function isReadable(schema: RecordSpace<SchemaRecord>): Promise<boolean> {
  try {
    return (await schema.get("schema")) !== undefined;
  } catch (error) {
    if (error instanceof MetadataError && error.code === "METADATA_RECORD_INVALID") return false;
    throw error;
  }
}

async function copyAside(folder: string): Promise<string> {
  for (let n = 1; ; n++) {
    const copy = `${folder}.before-repair-${n}`;
    try {
      await mkdir(copy, { mode: 0o700 });
      await cp(folder, copy, { recursive: true });
      return copy;
    } catch (error) {
      if (error instanceof Error && "code" in error && error.code === "EEXIST") continue;
      const reason = messageOf(error);
      throw new MetadataError({ code: "METADATA_UNAVAILABLE", folder, reason }, { cause: error });
    }
  }
}
