/** The history of finished migrations, to show to users. Keeps the newest ones of each VM. */
import type { Durability, KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { partsOf, prefixOf } from "./keyspaces.ts";
import { Repository } from "./record-space.ts";
import { HistoryRecord } from "./records.ts";

/** At most this many records are kept per VM. This is about a year of migrations, and takes some 100 KiB. */
export const HISTORY_PER_DOMAIN_MAX = 256;

/** The outcomes that set disks aside: another host took the VM over, or it was given up in post-copy. */
export const ASIDE_OUTCOMES: readonly string[] = ["fenced", "abandoned"];

/** A file or device that this host set aside. `isIncomplete`: it lacks blocks that never arrived. */
export type AsideDisk = { domain: string; path: string; generation: number; isIncomplete?: true };

/** The `figures` of a record with one of `ASIDE_OUTCOMES`. `purged`: those of `files` that `sojourn purge` has handled. */
type AsideFigures = { files?: string[]; purged?: string[]; point?: string };

export class HistoryRepository extends Repository<HistoryRecord> {
  constructor(store: KeyValueStore) {
    super(store, "history", HistoryRecord);
  }

  /** Adds the record of a finished migration. Drops the oldest if the VM has more than HISTORY_PER_DOMAIN_MAX. */
  async add(record: HistoryRecord, durability: Durability): Promise<void> {
    await this.store.exclusive(async () => this.store.write(await this.addOperations(record), durability));
  }

  /** Returns the operations of `add`, for use in a batch. Call this within `exclusive`. */
  async addOperations(record: HistoryRecord): Promise<WriteOperation[]> {
    const prefix = prefixOf("history", record.domain);
    const keys = await this.store.keys({ prefix });
    const sequence = Number(keys.at(-1)?.slice(prefix.length) ?? 0) + 1;
    const oldest = keys.slice(0, Math.max(0, keys.length + 1 - HISTORY_PER_DOMAIN_MAX));
    // Keep the records that name disks which were set aside, or `purge` would not find those.
    const aside = oldest.length === 0 ? [] : await this.#asideRecords(record.domain);
    const needed = aside.filter((each) => unpurgedOf(each.record).length > 0).map(({ key }) => key);
    const surplus = oldest.filter((key) => !needed.includes(key));
    return [
      this.records.put([record.domain, sequence], record),
      ...surplus.map((key): WriteOperation => ({ type: "del", key })),
    ];
  }

  /** Returns the finished migrations of a VM, or those of all VMs, one VM after the other; newest first. */
  async list(domain?: string): Promise<HistoryRecord[]> {
    return (await (domain === undefined ? this.records.list() : this.records.list(domain))).reverse();
  }

  /** Returns the disks that were set aside and not purged, of one VM or of all. */
  async asideDisks(domain?: string): Promise<AsideDisk[]> {
    return (await this.#asideRecords(domain)).flatMap(({ record }) =>
      unpurgedOf(record).map((path) => ({
        domain: record.domain,
        path,
        generation: record.generation,
        ...(record.outcome === "abandoned" && { isIncomplete: true as const }),
      })),
    );
  }

  async forgetAsideDisk({ domain, path }: AsideDisk): Promise<void> {
    await this.store.exclusive(async () => {
      const naming = (await this.#asideRecords(domain)).filter(({ record }) =>
        unpurgedOf(record).includes(path),
      );
      const operations = naming.map(({ key, record }) => {
        const before = JSON.parse(record.figures) as AsideFigures;
        const figures = JSON.stringify({ ...before, purged: [...(before.purged ?? []), path] });
        return this.records.put(partsOf(key), { ...record, figures });
      });
      await this.store.write(operations, { sync: true });
    });
  }

  /** Searches the records' bytes first, because decoding the whole history of a host takes long. */
  async #asideRecords(domain?: string): Promise<{ key: string; record: HistoryRecord }[]> {
    const prefix = domain === undefined ? prefixOf("history") : prefixOf("history", domain);
    return (await this.store.entries({ prefix }))
      .filter(({ value }) => {
        const bytes = Buffer.from(value);
        return ASIDE_OUTCOMES.some((outcome) => bytes.includes(`"outcome":"${outcome}"`));
      })
      .flatMap(({ key, value }) => {
        try {
          return [{ key, record: this.records.decode(key, value) }];
        } catch {
          // A damaged record must not fail a migration's commit. `invalid` reports it.
          return [];
        }
      });
  }
}

function unpurgedOf({ figures }: HistoryRecord): string[] {
  const { files = [], purged = [], point } = JSON.parse(figures) as AsideFigures;
  // Skip the files if they have a recovery point: they are a replica now.
  return point !== undefined ? [] : files.filter((path) => !purged.includes(path));
}
