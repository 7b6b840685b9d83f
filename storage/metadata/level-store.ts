/**
 * The key-value store on LevelDB.
 *
 * After a failed write LevelDB continues to write, but loses those later writes at its next start (`log-ends.ts`). So
 * after a failure this store closes LevelDB, cuts off what the failed write left behind, and opens LevelDB again
 * before it writes anything else. A write that failed here therefore never takes effect.
 */

import { setTimeout as wait } from "node:timers/promises";
import { hasSpace, NO_RESERVE, type Reserve } from "../files/space-reserve.ts";
import { SerialQueue } from "../queues.ts";
import type { Durability, KeyValueStore, Scan, StoredEntry, WriteOperation } from "./key-value-store.ts";
import {
  bytesDroppedAtOpen,
  type Database,
  metadataErrorOf,
  openDatabase,
  repairDatabase,
} from "./level-database.ts";
import { LogEnds } from "./log-ends.ts";
import { damagedLogBytes, removeSeal, sealLogs } from "./log-seal.ts";
import { MetadataError } from "./metadata-errors.ts";
import { RecordSpace } from "./record-space.ts";
import { DamageRecord } from "./records.ts";
import { WrittenKeys } from "./written-keys.ts";

/** Greater than every character in a key, so it marks the end of all keys with a prefix. */
const AFTER_ALL = "\uffff";

/**
 * Free space that LevelDB needs to open the database. It needs more for the records in its logs, because it then
 * writes them to tables.
 */
const OPENING_BYTES = 32 << 10;

const RESTORE_RETRY_MS = 1_000;

/** At most this many batches are written together. They share one sync of the disk. */
const TOGETHER_MAX = 64;

type Waiting = Durability & {
  readonly operations: readonly WriteOperation[];
  resolve(): void;
  reject(error: unknown): void;
};

export class LevelStore implements KeyValueStore {
  readonly #folder: string;
  readonly #reserve: Reserve;
  #database: Database;
  readonly #queue = new SerialQueue();
  readonly #waiting: Waiting[] = [];
  #writing: Promise<void> | undefined;
  /**
   * Where LevelDB's logs ended before a write that failed. While this is set, the database must be reopened before
   * the next write.
   */
  #failed: LogEnds | undefined;
  #reads = 0;
  /** Set while the database is being reopened. New reads wait until that is done, and reads in progress end first. */
  #exchange: Promise<void> | undefined;
  #noReads: (() => void) | undefined;
  /** Damage that was found in the database. Until it is repaired, no record in this folder can be trusted. */
  #damage: MetadataError | undefined;
  #isClosed = false;
  writes = 0;
  /** Called after each write that has succeeded. */
  onWritten: (() => void) | undefined;
  readonly written = new WrittenKeys();

  private constructor(folder: string, database: Database, reserve: Reserve) {
    this.#folder = folder;
    this.#database = database;
    this.#reserve = reserve;
  }

  /**
   * Opens or creates `folder`. Frees `reserve` if the file system is full. Throws METADATA_LOCKED, METADATA_CORRUPT,
   * METADATA_RECORDS_DROPPED, METADATA_FULL, METADATA_UNAVAILABLE.
   */
  static async open(folder: string, reserve: Reserve = NO_RESERVE): Promise<LevelStore> {
    const damagedBytes = await damagedLogBytes(folder).catch((error: unknown) => {
      throw metadataErrorOf(folder, error);
    });
    const database = await openDatabase(folder).catch(async (error: unknown) => {
      if (!(error instanceof MetadataError) || error.code !== "METADATA_FULL") throw error;
      await reserve.free();
      return openDatabase(folder);
    });
    try {
      await removeSeal(folder);
      await refuseDamage(folder, database, damagedBytes);
      return new LevelStore(folder, database, reserve);
    } catch (error) {
      await database.close();
      throw error;
    }
  }

  /**
   * Runs LevelDB's own repair and opens the result, without checking whether records were dropped. Throws
   * METADATA_LOCKED, METADATA_CORRUPT, METADATA_FULL, METADATA_UNAVAILABLE.
   */
  static async repair(folder: string): Promise<LevelStore> {
    await repairDatabase(folder);
    await removeSeal(folder);
    return new LevelStore(folder, await openDatabase(folder), NO_RESERVE);
  }

  async get(key: string): Promise<Uint8Array | undefined> {
    return this.#read((database) => database.get(key));
  }

  async getMany(keys: readonly string[]): Promise<(Uint8Array | undefined)[]> {
    return this.#read((database) => database.getMany([...keys]));
  }

  async entries(scan: Scan): Promise<StoredEntry[]> {
    const all = await this.#read((database) => database.iterator(rangeOf(scan)).all());
    return all.map(([key, value]) => ({ key, value }));
  }

  async keys(scan: Scan): Promise<string[]> {
    return this.#read((database) => database.keys(rangeOf(scan)).all());
  }

  async write(operations: readonly WriteOperation[], { sync }: Durability): Promise<void> {
    if (operations.length === 0) return;
    if (this.#isClosed) throw new MetadataError({ code: "METADATA_CLOSED" });
    this.writes += 1;
    const ended = this.written.begin(operations);
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    this.#waiting.push({ operations, sync, resolve, reject });
    this.#writing ??= this.#writeAll();
    await promise.finally(ended);
    this.onWritten?.();
  }

  exclusive<T>(work: () => Promise<T>): Promise<T> {
    return this.#queue.run(work);
  }

  async close(): Promise<void> {
    await this.#queue.idle();
    this.#isClosed = true;
    this.writes += 1;
    await this.#writing;
    await this.#reserve.close();
    // Record the logs' checksums while the database is still locked, so that no other process writes to them.
    if (this.#database.status === "open" && this.#failed === undefined) await sealLogs(this.#folder);
    await this.#database.close();
  }

  // Runs `work` on the database. Reads are possible even while the disk is full and nothing can be written.

  async #read<T>(work: (database: Database) => Promise<T>): Promise<T> {
    for (;;) {
      if (this.#exchange !== undefined) await this.#exchange.catch(() => undefined);
      else if (this.#failed === undefined || this.#database.status !== "closed" || this.#isClosed) break;
      // The last attempt to reopen the database failed; try again.
      else await this.#reopen(this.#failed);
    }
    if (this.#damage !== undefined) throw this.#damage;
    this.#reads += 1;
    try {
      return await work(this.#database);
    } catch (error) {
      throw metadataErrorOf(this.#folder, error);
    } finally {
      this.#reads -= 1;
      if (this.#reads === 0) this.#noReads?.();
    }
  }

  // Writes the waiting batches, one write after the other. If several writes ran at once and one failed, LevelDB
  // would append others after the failed one, and lose them at its next start.

  async #writeAll(): Promise<void> {
    while (this.#waiting.length > 0) {
      const together = this.#waiting.splice(0, TOGETHER_MAX);
      const sync = together.some((one) => one.sync);
      try {
        await this.#write(
          together.flatMap(({ operations }) => operations),
          { sync },
        );
        for (const { resolve } of together) resolve();
      } catch (error) {
        if (together.length === 1) together[0]!.reject(error);
        // A large batch may be too much for a full disk, while smaller ones fit. So write each alone.
        else for (const one of together) await this.#write(one.operations, one).then(one.resolve, one.reject);
      }
    }
    this.#writing = undefined;
  }

  /**
   * Writes one batch. If that fails, deletes the reserve file to get space, reopens the database, and tries once
   * more.
   */
  async #write(operations: readonly WriteOperation[], durability: Durability): Promise<void> {
    if (this.#failed !== undefined) await this.#reopen(this.#failed);
    if (this.#damage !== undefined) throw this.#damage;
    try {
      await this.#writeOnce(operations, durability);
    } catch (error) {
      if (this.#failed === undefined) throw error;
      await this.#reopen(this.#failed);
      await this.#writeOnce(operations, durability);
      void this.#reserve.renew();
    }
  }

  async #writeOnce(operations: readonly WriteOperation[], { sync }: Durability): Promise<void> {
    const ends = LogEnds.of(this.#folder);
    try {
      await this.#database.batch([...operations], { sync });
    } catch (error) {
      this.#failed = ends;
      await this.#takeBack(ends);
      throw metadataErrorOf(this.#folder, error);
    }
  }

  /**
   * Undoes a failed write, and tries again until that has succeeded. Only then does the caller learn that its write has
   * failed. For example, a source resumes its VM if the record of the handover could not be written, so this record
   * must not come back after a restart.
   */
  async #takeBack(ends: LogEnds): Promise<void> {
    while (!this.#isClosed) {
      try {
        return await ends.restore();
      } catch {
        await wait(RESTORE_RETRY_MS);
      }
    }
    throw new MetadataError({ code: "METADATA_CLOSED" });
  }

  /**
   * Reopens the database after a failed write. Throws METADATA_FULL if there is too little space for that; stored
   * records stay readable then.
   */
  async #reopen(ends: LogEnds): Promise<void> {
    while (this.#exchange !== undefined) await this.#exchange.catch(() => undefined);
    if (this.#failed !== ends) return;
    const exchange = this.#openAnew(ends);
    this.#exchange = exchange;
    try {
      await exchange;
    } finally {
      this.#exchange = undefined;
    }
  }

  async #openAnew(ends: LogEnds): Promise<void> {
    const folder = this.#folder;
    await this.#reserve.free();
    if (!(await hasSpace(folder, OPENING_BYTES + 2 * ends.totalBytes))) {
      throw new MetadataError({ code: "METADATA_FULL", folder });
    }
    if (this.#reads > 0) {
      await new Promise<void>((resolve) => {
        this.#noReads = resolve;
      });
    }
    this.#noReads = undefined;
    await this.#database.close();
    // LevelDB may have written more while it was being closed. Cut that off too.
    await ends.restore();
    this.#database = await openDatabase(folder);
    this.#failed = undefined;
    try {
      await refuseDamage(folder, this.#database);
    } catch (error) {
      this.#damage = error as MetadataError;
      throw error;
    }
  }
}

/**
 * Throws if LevelDB dropped records when it opened the database, now or earlier. Records the damage durably, because
 * the next open would no longer report it. The folder is refused until it is repaired.
 */
async function refuseDamage(folder: string, database: Database, damagedBytes = 0): Promise<void> {
  const store = { get: (key: string) => database.get(key) } as KeyValueStore;
  const damage = new RecordSpace(store, "meta", DamageRecord);
  const dropped = (await bytesDroppedAtOpen(folder)) || damagedBytes;
  if (dropped > 0) await database.batch([damage.put(["damage"], { droppedBytes: dropped })], { sync: true });
  const record = await damage.get("damage");
  if (record !== undefined) {
    throw new MetadataError({ code: "METADATA_RECORDS_DROPPED", folder, droppedBytes: record.droppedBytes });
  }
}

function rangeOf({ prefix, limit, reverse }: Scan) {
  return { gte: prefix, lt: `${prefix}${AFTER_ALL}`, limit: limit ?? -1, reverse: reverse ?? false };
}
