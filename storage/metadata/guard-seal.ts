/**
 * Detects that the failover records were restored from a backup, so that a voter does not vote against a promise that
 * it has forgotten (FAILOVER.md §23.8).
 *
 * Each write makes a new empty file (the seal) beside the journal, stores its name and birth time with the records, and
 * then removes the previous file. So after a crash the journal names a file that exists. A restored journal names a
 * file that is gone, or one that the restore has made anew: no program can set a birth time.
 */

import { createHash, randomUUID } from "node:crypto";
import { open, readdir, rm, stat } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { z } from "zod";
import { SerialQueue } from "../queues.ts";
import type { KeyValueStore, StoredEntry, WriteOperation } from "./key-value-store.ts";
import { prefixOf } from "./keyspaces.ts";
import { invalidRecordOf, RecordSpace } from "./record-space.ts";

/**
 * `sum` combines the checksums of all failover records and invitations. It detects a backup that was unpacked over the
 * journal: LevelDB then replays its newest log on top of the old records, so the seal is up to date although writes are
 * missing.
 */
const SealRecord = z.strictObject({ file: z.string(), bornNs: z.string(), sum: z.int() });
type SealRecord = z.infer<typeof SealRecord>;

export async function guardEntries(store: KeyValueStore): Promise<StoredEntry[]> {
  const guards = await store.entries({ prefix: prefixOf("guard") });
  return [...guards, ...(await store.entries({ prefix: prefixOf("invitation") }))];
}

export class GuardSeal {
  readonly #store: KeyValueStore;
  readonly #seals: RecordSpace<SealRecord>;
  readonly #folder: string;
  readonly #prefix: string;
  #waiting: { operations: WriteOperation[]; written: Promise<void> } | undefined;
  readonly #queue = new SerialQueue();

  constructor(store: KeyValueStore, journalFolder: string) {
    this.#store = store;
    this.#seals = new RecordSpace(store, "meta", SealRecord);
    this.#folder = dirname(journalFolder);
    this.#prefix = `${basename(journalFolder)}.seal-`;
  }

  /**
   * Whether the failover records may have come from a backup. If they have no seal yet, writes one and returns false.
   */
  async isBroken(): Promise<boolean> {
    const entries = await guardEntries(this.#store);
    if (entries.length === 0) return false;
    const seal = await this.#read();
    if (seal === undefined) return this.write([]).then(() => false);
    if (seal === "damaged" || seal.sum !== sumOf(entries)) return true;
    // A file that cannot be read proves nothing, so the records count as restored: the safe answer.
    const file = await stat(join(this.#folder, seal.file), { bigint: true }).catch(() => undefined);
    return file === undefined || ![file.birthtimeNs, file.ctimeNs].map(String).includes(seal.bornNs);
  }

  /**
   * Writes and syncs changes of the failover records, with a new seal. Changes that wait at the same time share one
   * write.
   */
  write(changes: readonly WriteOperation[]): Promise<void> {
    if (this.#waiting === undefined) {
      const operations: WriteOperation[] = [];
      const written = this.#queue.run(() => {
        this.#waiting = undefined;
        return this.#write(operations);
      });
      this.#waiting = { operations, written };
    }
    for (const change of changes) this.#waiting.operations.push(change);
    return this.#waiting.written;
  }

  async #write(operations: readonly WriteOperation[]): Promise<void> {
    const sum = await this.#sumAfter(operations);
    const file = this.#prefix + randomUUID();
    // A full disk must not keep the host from voting. Without the file, the next start treats the records as restored.
    const bornNs = await this.#create(file).catch(() => "");
    await this.#store.write([...operations, this.#seals.put(["seal"], { file, bornNs, sum })], {
      sync: true,
    });
    for (const name of await readdir(this.#folder))
      if (name.startsWith(this.#prefix) && name !== file) await rm(join(this.#folder, name), { force: true });
    await this.#syncFolder();
  }

  async #sumAfter(operations: readonly WriteOperation[]): Promise<number> {
    const seal = await this.#read();
    // Recompute the sum if records are removed. That only follows a restore or repair, when the old sum may be wrong.
    const isKnown = typeof seal === "object" && operations.every(({ type }) => type === "put");
    let sum = isKnown ? seal.sum : sumOf(await guardEntries(this.#store));
    for (const [key, last] of new Map(operations.map((operation) => [operation.key, operation])))
      sum ^=
        checksumOf(await this.#store.get(key)) ^ checksumOf(last.type === "put" ? last.value : undefined);
    return sum;
  }

  #read(): Promise<SealRecord | "damaged" | undefined> {
    return this.#seals.get("seal").catch((error: unknown) => {
      invalidRecordOf(error);
      return "damaged" as const;
    });
  }

  /**
   * Creates the seal file and returns its birth time. If the file system has no birth times, returns the change time, which
   * is less reliable because `chown` updates it.
   */
  async #create(name: string): Promise<string> {
    const file = await open(join(this.#folder, name), "wx", 0o600);
    try {
      await Promise.all([file.sync(), this.#syncFolder()]);
      const { birthtimeNs, ctimeNs } = await file.stat({ bigint: true });
      return String(birthtimeNs || ctimeNs);
    } finally {
      await file.close();
    }
  }

  async #syncFolder(): Promise<void> {
    const folder = await open(this.#folder, "r");
    await folder.sync().finally(() => folder.close());
  }
}

function sumOf(entries: readonly StoredEntry[]): number {
  return entries.reduce((sum, { value }) => sum ^ checksumOf(value), 0);
}

function checksumOf(value: Uint8Array | undefined): number {
  return value === undefined ? 0 : createHash("sha256").update(value).digest().readInt32BE();
}
