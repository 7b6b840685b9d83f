/**
 * Handles a data folder that was moved while its host was off. Records name files by absolute paths, which every
 * version can read. Before any other code reads them, the paths of files in the folder are changed to its present
 * place.
 */
import { existsSync } from "node:fs";
import { join, relative, sep } from "node:path";
import { z } from "zod";
import type { KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { type Keyspace, partsOf, prefixOf } from "./keyspaces.ts";
import { ASIDE_OUTCOMES } from "./migration-history.ts";
import { invalidRecordOf, RecordSpace } from "./record-space.ts";
import { HistoryRecord, PlaceRecord, ReplicaRecord, VbdRecord } from "./records.ts";

export type FolderPlace = {
  readonly dataDir: string;
  /** The folder in which a VM's disk files are created. */
  domainFolder(domain: string): string;
};

type Move = { from: readonly string[]; to: FolderPlace };
type Stored<T> = { parts: readonly string[]; record: T };

/**
 * If the data folder was moved, updates the paths in all records. Returns the earlier places of the folder, as far as
 * records name them. If this is interrupted, no record was changed, and the next call does all of it.
 */
export async function followFolder(store: KeyValueStore, to: FolderPlace): Promise<readonly string[]> {
  const places = new RecordSpace(store, "meta", PlaceRecord);
  const vbds = await readable(store, "vbd", VbdRecord);
  const remembered = (await places.get("place"))?.dataDir;
  const earlier = new Set(vbds.flatMap(({ record }) => placeOf(record, to) ?? []));
  if (remembered !== undefined) earlier.add(remembered);
  earlier.delete(to.dataDir);
  const from = [...earlier];
  if (from.length === 0 && remembered !== undefined) return from;
  const moved = from.length === 0 ? [] : await movedRecords(store, vbds, { from, to });
  await store.write([...moved, places.put(["place"], { dataDir: to.dataDir })], { sync: true });
  return from;
}

/**
 * Returns the data folder in which the disk's file was created. It is recognised by the folder inside it that has the
 * VM's id as its name.
 */
function placeOf({ domain, path }: VbdRecord, { dataDir, domainFolder }: FolderPlace): string | undefined {
  const at = path.lastIndexOf(`${sep}${relative(dataDir, domainFolder(domain))}${sep}`);
  return at <= 0 ? undefined : path.slice(0, at);
}

async function movedRecords(
  store: KeyValueStore,
  vbds: readonly Stored<VbdRecord>[],
  move: Move,
): Promise<WriteOperation[]> {
  const space = new RecordSpace(store, "vbd", VbdRecord);
  const moved = <T extends { path: string }>(file: T): T => ({ ...file, path: movedPath(file.path, move) });
  const paths = vbds.map(({ parts, record: { kept, ...record } }) =>
    space.put(parts, { ...moved(record), ...(kept && { kept: kept.map(moved) }) }),
  );
  return [...paths, ...(await movedReasons(store, move)), ...(await movedHistory(store, move))];
}

/** Returns the new path of a file. A file that was not moved along with the data folder keeps its path. */
function movedPath(path: string, { from, to: { dataDir } }: Move): string {
  const [inner] = [dataDir, ...from]
    .filter((folder) => path.startsWith(folder + sep))
    .sort((left, right) => right.length - left.length);
  if (inner === undefined || inner === dataDir) return path;
  const moved = join(dataDir, relative(inner, path));
  return existsSync(moved) || !existsSync(path) ? moved : path;
}

/**
 * Updates the file paths in texts for users. If this host had to give up a VM, the record of its copy contains a text
 * that names the files that were kept.
 */
async function movedReasons(store: KeyValueStore, { from, to }: Move): Promise<WriteOperation[]> {
  const space = new RecordSpace(store, "replica", ReplicaRecord);
  return (await readable(store, "replica", ReplicaRecord)).flatMap(({ parts, record }) => {
    if (record.reason === undefined) return [];
    const now = to.domainFolder(record.domain) + sep;
    const before = from.map((folder) => join(folder, relative(to.dataDir, now)) + sep);
    const reason = before.reduce((text, folder) => text.replaceAll(folder, now), record.reason);
    return [space.put(parts, { ...record, reason })];
  });
}

const KeptFiles = z.looseObject({ files: z.array(z.string()) });

async function movedHistory(store: KeyValueStore, move: Move): Promise<WriteOperation[]> {
  const space = new RecordSpace(store, "history", HistoryRecord);
  return (await readable(store, "history", HistoryRecord)).flatMap(({ parts, record }) => {
    if (!ASIDE_OUTCOMES.includes(record.outcome)) return [];
    const figures = KeptFiles.parse(JSON.parse(record.figures));
    const files = figures.files.map((path) => movedPath(path, move));
    return [space.put(parts, { ...record, figures: JSON.stringify({ ...figures, files }) })];
  });
}

/** Returns all records that can be read. Damaged ones are skipped here and reported when they are needed. */
async function readable<T>(
  store: KeyValueStore,
  keyspace: Keyspace,
  schema: z.ZodType<T>,
): Promise<Stored<T>[]> {
  const space = new RecordSpace(store, keyspace, schema);
  const entries = await store.entries({ prefix: prefixOf(keyspace) });
  return entries.flatMap(({ key, value }) => {
    try {
      return [{ parts: partsOf(key), record: space.decode(key, value) }];
    } catch (error) {
      invalidRecordOf(error);
      return [];
    }
  });
}
