/**
 * The queue of migrations out of this host. Only a few run at a time: if many guests were copied at once, they would
 * also be frozen at once, each for as long as all of them take together.
 *
 * The queue is durable and continues after a restart. While a migration waits for a destination that does not answer or
 * has no room (`isResting`), migrations to other hosts go first; later ones to the same host wait behind it.
 */

import { randomUUID } from "node:crypto";
import { messageOf, toError } from "../../../protocol/errors.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, WaitingRecord } from "../../../storage/metadata/records.ts";
import type { BandwidthRule, MigrateOptions, MigrationSummary } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Log } from "../../system/log.ts";
import { storedIfBusy } from "./busy-options.ts";
import { MigrationPlace } from "./migration-place.ts";

/**
 * A migration that has begun and is not over. `isResting`: it waits for its destination and uses nothing of this host.
 */
export type BegunMigration = { destination: string; isResting: boolean };

export type QueueDeps = {
  hostName: string;
  waiting: Metadata["waiting"];
  log: Log;
  atOnceMax: number;
  begun(): readonly BegunMigration[];
  /** Begins the migration. Resolves once `begun` lists it; rejects if it cannot begin. */
  begin(place: MigrationPlace): Promise<void>;
};

export class MigrationQueue {
  readonly #deps: QueueDeps;
  /** The waiting migrations, in the order in which they will begin. */
  #waiting: readonly MigrationPlace[] = [];
  readonly #beginning = new Set<MigrationPlace>();
  #lastOrder = 0;
  #isStopped = false;

  constructor(deps: QueueDeps) {
    this.#deps = deps;
  }

  /**
   * Returns the VM's place in the queue: its present one, or a new one at the end. `first` moves it before all others.
   * Throws MIGRATION_BUSY if the VM already waits for another destination.
   */
  async enter(
    { id, name, generation, state }: DomainRecord,
    to: { host: string; name: string },
    { first, options }: { first: boolean; options: MigrateOptions },
  ): Promise<MigrationPlace> {
    const known = this.#waiting.find(({ record }) => record.domain === id);
    if (known !== undefined && known.record.destination !== to.host) {
      throw new NodeError("MIGRATION_BUSY", { domain: name, migration: known.record.migration });
    }
    if (known !== undefined && !first) return known;
    const orders = this.#waiting.map(({ record }) => record.order);
    if (!first) this.#lastOrder += 1;
    const order = first ? Math.min(0, ...orders) - 1 : this.#lastOrder;
    const { bandwidth, dropPoints, ifBusy, ...others } = options;
    const newRecord = withBandwidth({
      domain: id,
      migration: randomUUID(),
      generation,
      destination: to.host,
      order,
      options: { ...others, ...storedIfBusy(ifBusy), ...(dropPoints && { dropPoints: 1 }) },
      ...(bandwidth && { bandwidth }),
      ...(isOffState(state) && { wasOff: true }),
    });
    const place = known ?? new MigrationPlace(newRecord, { domain: name, to: to.name });
    place.record = { ...place.record, order };
    place.isStored = false;
    this.#arrange([...this.#waiting.filter((other) => other !== place), place]);
    this.look();
    if (this.#waiting.includes(place)) await this.#store(place);
    return place;
  }

  /**
   * Puts back a migration that waited when an earlier process ended. No caller waits for its result. It begins only
   * after `released` has resolved.
   */
  restore(record: WaitingRecord, names: { domain: string; to: string }, released: Promise<unknown>): void {
    const place = new MigrationPlace(withBandwidth(record), names);
    place.isStored = true;
    place.isHeld = true;
    this.#lastOrder = Math.max(this.#lastOrder, record.order);
    this.#arrange([...this.#waiting, place]);
    void released.then(() => {
      place.isHeld = false;
      this.look();
    });
  }

  get domains(): readonly string[] {
    return this.#waiting.map(({ record }) => record.domain);
  }

  /** Returns the summary of the VM's waiting migration; undefined if the VM does not wait. */
  summary(domain: string): MigrationSummary | undefined {
    const found = this.placeOf(domain);
    if (found === undefined) return undefined;
    const { record, names } = found.place;
    return {
      phase: "waiting",
      place: found.number,
      connected: true,
      migration: record.migration,
      fromName: this.#deps.hostName,
      toName: names.to,
      iteration: 0,
      sentBytes: 0,
      memoryBytes: 0,
      remainingBlocks: 0,
      rateBytesPerSecond: 0,
      dirtyRateBytesPerSecond: 0,
    };
  }

  /** Returns the VM's place in the queue, counted from 1; undefined if the VM does not wait. */
  placeOf(domain: string): { place: MigrationPlace; number: number } | undefined {
    const index = this.#waiting.findIndex(({ record }) => record.domain === domain);
    return index < 0 ? undefined : { place: this.#waiting[index]!, number: index + 1 };
  }

  /**
   * Takes the VM's migration off the queue; its caller gets the error. Returns the migration's id, or undefined if none
   * waits.
   */
  async takeOff(domain: string, why: (place: MigrationPlace) => Error): Promise<string | undefined> {
    const place = this.#find(domain);
    if (place === undefined) return undefined;
    const error = why(place);
    this.#deps.log.info("a waiting migration was taken off the queue", { domain, reason: error.message });
    place.takeOff(error);
    this.#arrange(this.#waiting.filter((other) => other !== place));
    await this.#forget(place);
    this.look();
    return place.record.migration;
  }

  /** Limits the rate of a waiting migration, and returns its id; undefined if the VM does not wait. */
  async limitBandwidth(domain: string, rules: readonly BandwidthRule[]): Promise<string | undefined> {
    const place = this.#find(domain);
    if (place === undefined) return undefined;
    place.record = { ...place.record, bandwidth: [...rules] };
    if (this.#waiting.includes(place)) await this.#store(place);
    return place.record.migration;
  }

  /**
   * Begins every migration that may begin now. Call it whenever a migration ends, or starts or stops waiting for its
   * destination.
   */
  look(): void {
    while (!this.#isStopped) {
      const beginning = [...this.#beginning].map(({ record, isResting }) => ({ ...record, isResting }));
      const begun = [...this.#deps.begun(), ...beginning];
      const busy = begun.filter(({ isResting }) => !isResting).length;
      if (busy >= this.#deps.atOnceMax) return;
      const silent = new Set(
        begun.filter(({ isResting }) => isResting).map(({ destination }) => destination),
      );
      const next = this.#waiting.find(({ isHeld, record }) => !isHeld && !silent.has(record.destination));
      if (next === undefined) return;
      this.#beginning.add(next);
      this.#arrange(this.#waiting.filter((place) => place !== next));
      void this.#begin(next);
    }
  }

  /**
   * Stops the queue. Callers get the error MIGRATION_WAITS, but the waiting migrations stay in the journal and begin
   * in the next process.
   */
  stop(): void {
    this.#isStopped = true;
    for (const place of this.#waiting) this.#end(place);
  }

  /** Skips a migration that was taken off, and is still ending. */
  #find(domain: string): MigrationPlace | undefined {
    return [...this.#waiting, ...this.#beginning].find(
      ({ record, offWith }) => record.domain === domain && offWith === undefined,
    );
  }

  async #begin(place: MigrationPlace): Promise<void> {
    try {
      await this.#deps.begin(place);
    } catch (error) {
      place.takeOff(toError(error));
    }
    this.#beginning.delete(place);
    await this.#forget(place);
    this.look();
  }

  #end(place: MigrationPlace): void {
    const { domain, to } = place.names;
    place.takeOff(new NodeError("MIGRATION_WAITS", { domain, to, host: this.#deps.hostName }));
  }

  #arrange(places: readonly MigrationPlace[]): void {
    const before = this.#waiting;
    this.#waiting = places.toSorted((one, other) => one.record.order - other.record.order);
    for (const [index, place] of this.#waiting.entries()) if (before[index] !== place) place.tell();
  }

  /** Stores the queue entry. A failure (a full file system) is only logged: the VM can migrate all the same. */
  async #store(place: MigrationPlace): Promise<void> {
    const { waiting, log } = this.#deps;
    const { record } = place;
    try {
      await waiting.put(record, { sync: true });
      place.isStored = true;
    } catch (error) {
      const { message: reason } = toError(error);
      log.warn("a queued migration could not be saved: a restart of the daemon would lose it", {
        domain: record.domain,
        reason,
      });
    }
    // The migration may have begun while its queue entry was being written: remove the entry, or a restart would begin
    // it again.
    if (!this.#waiting.includes(place)) await this.#forget(place);
  }

  async #forget(place: MigrationPlace): Promise<void> {
    if (!place.isStored) return;
    const { waiting, log } = this.#deps;
    const { domain } = place.record;
    place.isStored = false;
    try {
      await waiting.remove(domain, { sync: true });
    } catch (error) {
      log.warn(
        "a migration could not be removed from the saved queue: it would begin again after a restart of the daemon",
        {
          domain,
          reason: messageOf(error),
        },
      );
    }
  }
}

/**
 * Returns the record with its limit of the bandwidth as a rule for all hours. Earlier versions have stored the limit
 * among the options.
 */
function withBandwidth({ options, ...record }: WaitingRecord): WaitingRecord {
  const { bandwidthMaxBytesPerSecond: bytesPerSecond, ...others } = options;
  const rules = record.bandwidth ?? (bytesPerSecond === undefined ? undefined : [{ bytesPerSecond }]);
  return { ...record, options: others, ...(rules && { bandwidth: rules }) };
}
