/**
 * What this host knows of earlier migrations, and of its links to other hosts. Forecasts of migrations are based on
 * this. Only the newest records are kept. If a record is lost, forecasts get worse, but nothing else depends on it,
 * so no write waits for the disk.
 */
import { z } from "zod";
import type { KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { prefixOf } from "./keyspaces.ts";
import { Repository } from "./record-space.ts";

/** At most this many records are kept. Each takes about 1 KiB. */
export const FORECASTS_MAX = 1000;

const Id = z.string().min(1).max(256);
/**
 * A number of milliseconds or bytes. It may come from another host, so it is limited: a larger number would lose
 * precision in calculations, or would not be a valid time.
 */
const Amount = z.number().min(0).max(8e15);

/** An amount of data, and the time in which it was sent, read or written. */
const Transfer = z.object({ ms: Amount, bytes: Amount });
export type Transfer = z.infer<typeof Transfer>;

/** For one migration, at most this many passes over the disk are recorded, and as many over the memory. */
export const PASSES_MAX = 8;

// Unlike the schemas of other records, this one is not strict: it ignores fields that it does not know. So an earlier
// release can read what a later one has stored.
export const MoveOutcome = z.object({
  /**
   * How long the migration took, and how long the guest was frozen (`downtimeMs`). Time in which the migration waited
   * for its turn or for a lost link does not count.
   */
  totalMs: Amount,
  downtimeMs: Amount,
  /**
   * How much of the VM's disks was read before the first block was sent, to compare copies or to leave out zeroes, and
   * how long that took.
   */
  read: Transfer,
  isCompared: z.boolean(),
  /** The size of all disks, and how much of it the destination lacked when the first block was sent (`lackedBytes`). */
  vbdsBytes: Amount,
  lackedBytes: Amount,
  /** How much of the disks was sent before the guest was frozen, and how long that took. */
  disk: Transfer,
  /** The rate limit of this migration. A forecast for a higher limit does not use this migration's rates. */
  bytesPerMsMax: z.exactOptional(Amount),
  /** For each pass over the disk, how much the guest wrote to its disks during the pass. */
  diskWrites: z.array(Transfer).max(PASSES_MAX),
  memorySizeBytes: Amount,
  /**
   * How much memory was sent before the guest was frozen, and how much of that in the first pass (`firstPassBytes`).
   */
  memory: Transfer,
  firstPassBytes: Amount,
  /** For each pass over the memory, what the guest wrote. The time of a slowed guest is scaled to its full speed. */
  memoryWrites: z.array(Transfer).max(PASSES_MAX),
  /** The guest was throttled, so these times are no guide to a migration's overhead. */
  wasSlowed: z.exactOptional(z.boolean()),
  /** The lowest fraction of its CPU time to which the guest could be slowed, if the migration got that far. */
  cpuShareMin: z.exactOptional(z.number().min(0).max(1)),
});
export type MoveOutcome = z.infer<typeof MoveOutcome>;

export const MoveRecord = z.object({
  kind: z.literal("move"),
  id: Id,
  domain: Id,
  hypervisor: z.string().min(1).max(64),
  from: Id,
  to: Id,
  atMs: Amount,
  /** The control API's `Forecast`, as it was when the migration began. */
  forecast: z.exactOptional(z.record(z.string(), z.json())),
  /** The measurements of the migration. Absent until it has ended successfully. */
  outcome: z.exactOptional(MoveOutcome),
  /** The measurements of a migration that failed or was cancelled while it copied the memory. */
  untilFailure: z.exactOptional(MoveOutcome),
});
export type MoveRecord = z.infer<typeof MoveRecord>;

/** The record of an ended migration, as its source sends it to the host that has the VM now. */
export const ToldMove = z.object({
  ...MoveRecord.omit({ forecast: true, untilFailure: true }).shape,
  outcome: MoveOutcome,
});
export type ToldMove = z.infer<typeof ToldMove>;

/** A measurement of the link to a host, without a migration. */
export const LinkRecord = z.object({
  kind: z.literal("link"),
  id: Id,
  to: Id,
  atMs: Amount,
  sent: Transfer,
});
export type LinkRecord = z.infer<typeof LinkRecord>;

const ForecastRecord = z.discriminatedUnion("kind", [MoveRecord, LinkRecord]);
export type ForecastRecord = z.infer<typeof ForecastRecord>;

export class ForecastRepository extends Repository<ForecastRecord> {
  constructor(store: KeyValueStore) {
    super(store, "forecast", ForecastRecord);
  }

  /**
   * Stores a record, in place of an earlier one with the same id and time. If there are more than FORECASTS_MAX
   * records, drops the oldest.
   */
  async put(record: ForecastRecord): Promise<void> {
    await this.store.exclusive(async () => {
      const operation = this.records.put([Math.floor(record.atMs), record.id], record);
      const keys = (await this.store.keys({ prefix: prefixOf("forecast") })).filter(
        (key) => key !== operation.key,
      );
      const surplus = keys.slice(0, Math.max(0, keys.length + 1 - FORECASTS_MAX));
      const dropped = surplus.map((key): WriteOperation => ({ type: "del", key }));
      await this.store.write([operation, ...dropped], { sync: false });
    });
  }

  /** Returns all records, the oldest first. */
  async list(): Promise<ForecastRecord[]> {
    return this.records.list();
  }
}
