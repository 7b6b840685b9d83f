/**
 * Keeps a list of the migrations of this host's VMs since the daemon's start, with their progress and results. The list
 * also has migrations between other hosts that a user of this host has requested or watched. The list is needed because
 * a migration continues when its client has gone, and the journal does not record failures.
 */

import type { HopReport, Migration, MigrationSummary, Progress, RatePoint } from "../../contract/api.ts";

/** How many ended migrations are kept. Those that were completed are in the VMs' history as well. */
const ENDED_MAX = 1000;
/** Most migrations kept for each other host, besides those that this host has requested. */
const WATCHED_MAX = 32;

/** A migration as it is kept here. The VM's name is missing, because the journal has it. */
export type BookedMigration = Omit<Migration, "name"> & { changedAtMs: number };
type Failure = { code: string; message: string; remedy?: string | undefined; exitCode: number };

/** The other host that reports a migration. `isAskedFor`: a user of this host has requested the migration. */
type Teller = { host: string; isAskedFor: boolean };

export class MigrationBook {
  readonly rates = new MigrationRates();
  /** All stored migrations by id, oldest first. */
  readonly #entries = new Map<string, BookedMigration>();
  readonly #newest = new Map<string, string>();
  readonly #listeners = new Set<(entry: BookedMigration) => void>();
  /** For each migration from another host: the only other host whose reports about it are accepted. */
  readonly #tellers = new Map<string, Teller>();
  readonly #now: () => number;

  constructor(now: () => number) {
    this.#now = now;
  }

  /** Calls `listener` whenever a migration makes progress or ends. Returns a function that removes the listener. */
  onChange(listener: (entry: BookedMigration) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Notes the progress of a migration. `by`: the reporting host, if this host requested the migration there. */
  note(domain: string, summary: MigrationSummary, by?: string): void {
    const { migration } = summary;
    if (!this.#mayTell(migration, by)) return;
    if (by === undefined) this.#tellers.delete(migration);
    else this.#tellers.set(migration, { host: by, isAskedFor: true });
    this.#note(domain, summary);
  }

  /** Notes the progress or the result of a migration between other hosts, as reported by its source `by`. */
  told({ id, domain, fromName, toName, progress, ...result }: Migration, by: string): void {
    if (!this.#entries.has(id)) {
      // Skip a migration that has ended already: the VM's published record shows the result.
      if (result.endedAt !== undefined || progress === undefined || !this.#makeRoomFor(by)) return;
      this.#tellers.set(id, { host: by, isAskedFor: false });
    } else if (!this.#mayTell(id, by)) return;
    if (progress !== undefined) this.#note(domain, { ...progress, migration: id, fromName, toName });
    if (result.endedAt !== undefined) this.settled(id, result);
  }

  /** Notes that a host does not answer, so that the progress of its migrations is no longer known. */
  unheard(host: string): void {
    for (const entry of this.all()) {
      if (this.tellerOf(entry.id) !== host || entry.endedAt !== undefined || entry.unheardSince) continue;
      this.#set({ ...entry, unheardSince: new Date(entry.changedAtMs).toISOString() });
    }
  }

  /**
   * Forgets the migrations between other hosts that still run. Call this when nobody watches them any more: this host
   * would not hear of their end, and `list` would show them for ever.
   */
  forgetWatched(): void {
    for (const entry of this.all())
      if (!this.isOurs(entry) && entry.endedAt === undefined) this.#forget(entry);
  }

  /** Whether the migration is from this host, or was requested by a user of this host. */
  isOurs({ id }: BookedMigration): boolean {
    return this.#tellers.get(id)?.isAskedFor !== false;
  }

  /** Returns the other host that reports the migration; undefined if none does. */
  tellerOf(migration: string): string | undefined {
    return this.#tellers.get(migration)?.host;
  }

  /**
   * Whether to accept a report from `by` (undefined: this host). Otherwise any member could mark the migration as
   * ended.
   */
  #mayTell(migration: string, by: string | undefined): boolean {
    return by === undefined || !this.#entries.has(migration) || this.tellerOf(migration) === by;
  }

  /** Returns whether one more migration of this host can be watched. If necessary, forgets one that has ended. */
  #makeRoomFor(host: string): boolean {
    const watched = this.all().filter((entry) => !this.isOurs(entry) && this.tellerOf(entry.id) === host);
    if (watched.length < WATCHED_MAX) return true;
    const ended = watched.find(({ endedAt }) => endedAt !== undefined);
    if (ended !== undefined) this.#forget(ended);
    return ended !== undefined;
  }

  #forget({ id, domain }: BookedMigration): void {
    this.#entries.delete(id);
    this.#tellers.delete(id);
    if (this.#newest.get(domain) === id) this.#newest.delete(domain);
  }

  #note(domain: string, { migration, fromName, toName, ...progress }: MigrationSummary): void {
    const at = this.#time();
    const known = this.#entries.get(migration);
    // Ignore progress that is reported after the migration's end.
    if (known?.endedAt !== undefined) return;
    const before = this.newest(domain);
    if (known === undefined && before?.endedAt === undefined && before?.progress?.phase === "restarting") {
      const message = `the guest wrote too much memory; it was shut down, and moves in the migration ${migration}`;
      this.#end(before, {
        state: "failed",
        domainIs: "at-source",
        problem: { code: "MIGRATION_FAILED", message },
      });
    }
    const isCut =
      !progress.connected && progress.phase !== "waiting" && known?.progress?.connected !== undefined;
    const linkLostAt = isCut ? (known?.linkLostAt ?? at) : undefined;
    if (progress.phase !== "waiting") this.rates.note(migration, progress, this.#now());
    this.#set({
      id: migration,
      domain,
      fromName,
      toName,
      state: "running",
      progress,
      startedAt: known?.startedAt ?? at,
      domainIs: placeIn(progress.phase),
      ...(linkLostAt !== undefined && { linkLostAt }),
    });
  }

  /** Notes the result of a migration. `by`: the other host that reports it, if any. */
  completed(report: HopReport, by?: string): void {
    const entry = this.#entries.get(report.migration);
    if (entry === undefined || entry.endedAt !== undefined || !this.#mayTell(entry.id, by)) return;
    this.#end(entry, { state: "completed", domainIs: "at-destination", report });
  }

  /**
   * Handles an error from waiting for a migration. Marks the migration as ended only if the error proves it: a refused
   * second migration, for example, leaves the first one running. `by`: the remote host that was asked, if any.
   */
  failed(domain: string, { code, message, remedy, exitCode }: Failure, by?: string): void {
    const entry = this.newest(domain);
    if (entry === undefined || entry.endedAt !== undefined || !this.#mayTell(entry.id, by)) return;
    const problem = { code, message, ...(remedy !== undefined && { remedy }) };
    if (exitCode === 4) this.#set({ ...entry, state: "undecided", domainIs: "undecided", problem });
    if (!ENDS.has(code)) return;
    const state = code === "MIGRATION_CANCELLED" ? "cancelled" : "failed";
    this.#end(entry, { state, domainIs: "at-source", problem });
  }

  /** Records how a migration ended, as reported by another host. */
  settled(
    migration: string,
    { state, domainIs, report, problem }: Pick<Migration, "state" | "domainIs" | "report" | "problem">,
  ): void {
    const entry = this.#entries.get(migration);
    if (entry === undefined || entry.endedAt !== undefined) return;
    const { problem: _, ...known } = entry;
    const result = { ...(report !== undefined && { report }), ...(problem !== undefined && { problem }) };
    this.#end(known, { state, domainIs, ...result });
  }

  newest(domain: string): BookedMigration | undefined {
    return this.#entries.get(this.#newest.get(domain) ?? "");
  }

  get(migration: string): BookedMigration | undefined {
    return this.#entries.get(migration);
  }

  all(): readonly BookedMigration[] {
    return [...this.#entries.values()];
  }

  #end(entry: BookedMigration, how: Partial<BookedMigration>): void {
    const { linkLostAt: _, unheardSince: __, ...rest } = entry;
    this.#set({ ...rest, ...how, endedAt: this.#time() });
    // Migrations of other hosts have their own limit, so that they cannot push out this host's.
    const ended = this.all().filter((each) => each.state !== "running" && this.isOurs(each));
    for (const old of ended.slice(0, Math.max(0, ended.length - ENDED_MAX))) this.#forget(old);
  }

  #set(changed: Omit<BookedMigration, "changedAtMs">): void {
    const entry = { ...changed, changedAtMs: this.#now() };
    this.#entries.set(entry.id, entry);
    // The end of an earlier migration may become known when the VM's next one runs already.
    const newest = this.newest(entry.domain);
    if (newest === undefined || newest.startedAt! <= entry.startedAt!)
      this.#newest.set(entry.domain, entry.id);
    for (const listener of this.#listeners) listener(entry);
  }

  #time(): string {
    return new Date(this.#now()).toISOString();
  }
}

/** Errors after which a migration has certainly ended, with the VM still at its source. */
const ENDS: ReadonlySet<string> = new Set(["MIGRATION_CANCELLED", "MIGRATION_FAILED", "MIGRATION_REFUSED"]);

function placeIn(phase: string): Migration["domainIs"] {
  if (phase === "handing-over") return "undecided";
  return ["post-copy", "finishing", "completed"].includes(phase) ? "at-destination" : "at-source";
}

const POINTS_MAX = 240;
const MIGRATIONS_MAX = 100;

type Curve = { points: RatePoint[]; everyMs: number };

/**
 * Samples each migration's transfer rate and guest write rate. A bounded number of samples covers its whole duration.
 */
class MigrationRates {
  readonly #curves = new Map<string, Curve>();

  note(migration: string, progress: Progress, atMs: number): void {
    let curve = this.#curves.get(migration);
    if (curve === undefined) {
      for (const old of this.#curves.keys())
        if (this.#curves.size >= MIGRATIONS_MAX) this.#curves.delete(old);
      curve = { points: [], everyMs: 0 };
      this.#curves.set(migration, curve);
    }
    const { points } = curve;
    const last = points.at(-1);
    if (last !== undefined && atMs - last.atMs < curve.everyMs) return;
    const { rateBytesPerSecond: sent, dirtyRateBytesPerSecond: written } = progress;
    points.push({ atMs, sent, written });
    if (points.length < POINTS_MAX) return;
    // There are too many samples. Remove every second one, and from now on add one only half as often.
    curve.points = points.filter((_, index) => index % 2 === 0);
    curve.everyMs = (atMs - points[0]!.atMs) / curve.points.length;
  }

  /** Returns the migration's rate samples, the oldest first. Empty if there are none. */
  of(migration: string): readonly RatePoint[] {
    return this.#curves.get(migration)?.points ?? [];
  }
}
