/** Remembers each VM's last backups in a file: those made on this host, and those that other hosts have reported. */

import { isDeepStrictEqual } from "node:util";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { LastBackup } from "../../contract/api.ts";
import { BackupRecord } from "../../contract/schemas/backups.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";

const HOUR_MS = 3_600_000;
/** Number of recent backups used to estimate the backup interval. Backups within one hour count as one. */
const TIMES_MAX = 16;
/** A backup is overdue after `max(OVERDUE_MS_MIN, OVERDUE_GAPS * longest recent gap between backups)`. */
const OVERDUE_GAPS = 1.5;
const OVERDUE_MS_MIN = 36 * HOUR_MS;
/** The overdue limit while no gap between backups is known yet. It allows for weekly backups. */
const OVERDUE_MS_FIRST = 8 * 24 * HOUR_MS;

const FORMAT = "sojourn-backups-v1";
const Stored = z.object({ format: z.literal(FORMAT), records: z.array(BackupRecord) });

export class BackupRecords {
  readonly #file: JsonFile<z.infer<typeof Stored>>;
  #records: Map<string, BackupRecord> | undefined;

  constructor(path: string, log: Pick<Log, "warn">) {
    this.#file = new JsonFile(path, {
      schema: Stored,
      empty: { format: FORMAT, records: [] },
      onDamage: (error) =>
        log.warn("the list of past backups cannot be read, and starts empty", {
          path,
          reason: messageOf(error),
        }),
    });
  }

  async all(): Promise<ReadonlyMap<string, BackupRecord>> {
    return this.#loaded();
  }

  /**
   * Merges `news` into the records. Drops the records of VMs for which `exists` is false. The change is on disk when
   * this resolves.
   */
  add(news: readonly BackupRecord[], exists: (domain: string) => Promise<boolean>): Promise<void> {
    return this.#file.change(async (stored) => {
      const records = this.#loaded();
      let isChanged = false;
      for (const each of news) {
        const next = merged(records.get(each.domain), each);
        isChanged ||= !isDeepStrictEqual(next, records.get(each.domain));
        records.set(each.domain, next);
      }
      if (!isChanged) return stored;
      for (const domain of [...records.keys()]) if (!(await exists(domain))) records.delete(domain);
      // The folders are looked at again after a restart.
      return { format: FORMAT, records: [...records.values()].map(({ looked: _, ...record }) => record) };
    });
  }

  #loaded(): Map<string, BackupRecord> {
    this.#records ??= new Map(this.#file.read().records.map((each) => [each.domain, each]));
    return this.#records;
  }
}

/**
 * Merges two records, taking the newer value of each field. At equal times `known` wins, because only it may have the
 * backup folder's path.
 */
export function merged(known: BackupRecord | undefined, news: BackupRecord): BackupRecord {
  const newer = <T>(one: T | undefined, other: T | undefined, timeOf: (each: T) => string): T | undefined =>
    one === undefined || (other !== undefined && msOf(timeOf(other)) > msOf(timeOf(one))) ? other : one;
  const forgottenAt = newer(known?.forgottenAt, news.forgottenAt, (at) => at);
  const isKept = (at: string): boolean => forgottenAt === undefined || msOf(at) > msOf(forgottenAt);
  const sides = [known, news].map((side) => (side?.madeAt.some(isKept) ? side : undefined));
  const last = newer(sides[0]?.last, sides[1]?.last, ({ currentAt }) => currentAt);
  const failure = newer(known?.failure, news.failure, ({ at }) => at);
  const looked = newer(known?.looked, news.looked, ({ at }) => at);
  const times = [...(known?.madeAt ?? []), ...news.madeAt]
    .filter(isKept)
    .toSorted((a, b) => msOf(b) - msOf(a));
  const hourOf = (at: string | undefined): number => Math.floor(msOf(at ?? "") / HOUR_MS);
  return {
    domain: news.domain,
    ...(last && { last }),
    madeAt: times.filter((at, index) => hourOf(at) !== hourOf(times[index - 1])).slice(0, TIMES_MAX),
    ...(failure && isKept(failure.at) && { failure }),
    ...(last && looked && times.every((at) => msOf(at) < msOf(looked.at)) && { looked }),
    ...(forgottenAt !== undefined && { forgottenAt }),
  };
}

/**
 * Returns the record to store for a new local backup. If it overwrote the last good backup with older data, sets
 * `forgottenAt`, so that other hosts stop reporting the overwritten backup.
 */
export function withoutReplaced(known: BackupRecord | undefined, news: BackupRecord): BackupRecord {
  const [before, made, [madeAt]] = [known?.last, news.last, news.madeAt];
  if (before?.folder === undefined || made === undefined || madeAt === undefined) return news;
  const isReplaced = before.folder === made.folder && msOf(before.currentAt) > msOf(made.currentAt);
  return isReplaced ? { ...news, forgottenAt: new Date(msOf(madeAt) - 1).toISOString() } : news;
}

/** Summarizes the record for users; undefined if it has no backup. */
export function lastBackupOf(
  record: BackupRecord,
  { name, nowMs }: { name: string; nowMs: number },
): LastBackup | undefined {
  const { domain, last, madeAt, failure, looked } = record;
  if (last === undefined && failure === undefined) return undefined;
  const gaps = madeAt.slice(1).map((at, index) => msOf(madeAt[index]!) - msOf(at));
  const gapMs = Math.max(0, ...gaps);
  const limitMs = gapMs < HOUR_MS ? OVERDUE_MS_FIRST : Math.max(OVERDUE_MS_MIN, OVERDUE_GAPS * gapMs);
  const ageMs = last && Math.max(0, nowMs - msOf(last.currentAt));
  const hasFailed = failure !== undefined && madeAt.every((at) => msOf(at) < msOf(failure.at));
  return {
    domain,
    name,
    ...(last && { last, ageSeconds: ageMs! / 1000 }),
    isOverdue: ageMs !== undefined && ageMs > limitMs,
    ...(looked?.isMissing && { isMissing: true }),
    ...(hasFailed && { failure }),
  };
}

function msOf(time: string): number {
  return Date.parse(time);
}
