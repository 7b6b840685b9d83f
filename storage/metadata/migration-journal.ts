/**
 * The durable record of each migration, read again after a crash. It gives a host the right to run a VM, and takes that
 * right away.
 *
 * Every write is on disk when it completes, because a host may tell another one of a record only after that
 * (architecture.md rule 6). No caller needs an unsynced journal, so there is no option for it.
 */
import { assert } from "../../protocol/errors.ts";
import type { CustodyRepository } from "./custody-repository.ts";
import type { DomainRepository } from "./domain-repository.ts";
import type { GenerationRepository } from "./generation-repository.ts";
import { JournalEntry } from "./journal-records.ts";
import type { KeyValueStore, WriteOperation } from "./key-value-store.ts";
import type { HistoryRepository } from "./migration-history.ts";
import type { PerDomainRepository } from "./per-domain-repository.ts";
import type { PlacementRepository } from "./placement-repository.ts";
import type { KeptPointsRecord, TermsRecord } from "./point-records.ts";
import type { PointRepository } from "./point-repository.ts";
import { Repository } from "./record-space.ts";
import type {
  CustodyRecord,
  DomainRecord,
  HistoryRecord,
  PlacementRecord,
  PointRecord,
  ReplicaRecord,
  StoredLogEntry,
  VbdRecord,
} from "./records.ts";
import type { ReplicaRepository } from "./replica-repository.ts";
import type { SumsRecord } from "./sums-record.ts";
import type { TrialRecord } from "./trial-record.ts";
import type { VbdRepository } from "./vbd-repository.ts";

/** Changes that belong together: they are written in one batch, all or none. */
export type Commit = {
  readonly journal?: JournalEntry;
  /** Migrations that are over: their journal entries are deleted, and `history` records the outcome. */
  readonly journalRemoved?: string | readonly string[];
  readonly domain?: DomainRecord;
  readonly vbds?: readonly VbdRecord[];
  /** Disks that the VM no longer has, or has under another name. Their files stay. */
  readonly vbdsRemoved?: readonly Pick<VbdRecord, "domain" | "name">[];
  readonly replicas?: readonly ReplicaRecord[];
  /** Replaces the VM's complete log of which blocks were written in which generation. */
  readonly log?: { readonly domain: string; readonly entries: readonly StoredLogEntry[] };
  readonly placement?: PlacementRecord;
  readonly history?: HistoryRecord;
  readonly custody?: readonly CustodyRecord[];
  readonly point?: PointRecord;
  readonly keptPoints?: KeptPointsRecord;
  readonly sums?: SumsRecord | undefined;
  readonly terms?: TermsRecord;
  readonly trial?: TrialRecord;
};

/** Changes written together with a migration's journal record. */
export type RecordCommit = Commit & { readonly journal: JournalEntry };

type Repositories = {
  domains: DomainRepository;
  vbds: VbdRepository;
  generations: GenerationRepository;
  replicas: ReplicaRepository;
  placements: PlacementRepository;
  history: HistoryRepository;
  custody: CustodyRepository;
  points: PointRepository;
  keptPoints: PerDomainRepository<KeptPointsRecord>;
  sums: PerDomainRepository<SumsRecord>;
  terms: PerDomainRepository<TermsRecord>;
  trials: PerDomainRepository<TrialRecord>;
};

/**
 * A commit that is ready to be written. `writes` is the store's number of writes before the records were read; if it
 * has changed since, the commit is outdated.
 */
type Built = { changes: Commit; operations: readonly WriteOperation[]; writes: number };

export class JournalRepository extends Repository<JournalEntry> {
  readonly #repositories: Repositories;
  readonly #built = new Map<string, Built>();

  constructor(store: KeyValueStore, repositories: Repositories) {
    super(store, "journal", JournalEntry);
    this.#repositories = repositories;
  }

  /** Stores a migration's entry, in place of its earlier one. Durable when it completes. */
  async put(entry: JournalEntry): Promise<void> {
    await this.commit({ journal: entry });
  }

  async get(migration: string): Promise<JournalEntry | undefined> {
    return this.records.get(migration);
  }

  async list(): Promise<JournalEntry[]> {
    return this.records.list();
  }

  /** Deletes a migration's entry. Durable when it completes. */
  async remove(migration: string): Promise<void> {
    await this.commit({ journalRemoved: migration });
  }

  /**
   * Writes one durable batch. A change of ownership consists of several records, which no crash may separate. Throws
   * METADATA_GENERATION_LOWERED or METADATA_RECORD_INVALID; then nothing was written.
   */
  async commit(changes: Commit): Promise<void> {
    const migration = changes.journal?.record.migration;
    if (migration !== undefined) this.#built.delete(migration);
    await this.store.exclusive(async () => {
      await this.store.write(await this.#operationsOf(changes), { sync: true });
    });
  }

  /**
   * Prepares a commit that will soon be written with `commitBuilt`, so that little is left to do while a guest is
   * frozen. If another record of the same migration is written first, the prepared commit is dropped.
   */
  async buildAhead(changes: RecordCommit): Promise<void> {
    this.#built.set(changes.journal.record.migration, await this.#build(changes));
  }

  /**
   * Writes the commit that was last built for a migration. Builds it again first if anything was written since.
   */
  async commitBuilt(migration: string): Promise<void> {
    await this.store.exclusive(async () => {
      let built = this.#built.get(migration);
      assert(built !== undefined, "a commit was prepared");
      this.#built.delete(migration);
      if (built.writes !== this.store.writes) built = await this.#build(built.changes);
      await this.store.write(built.operations, { sync: true });
    });
  }

  async #build(changes: Commit): Promise<Built> {
    const { writes } = this.store;
    return { changes, operations: await this.#operationsOf(changes), writes };
  }

  /**
   * Does everything that `commit` does except the write, so that the code is warm: code that has not run for long is
   * several times slower. Call this a few times before a handover, because a frozen guest waits for that commit.
   * Throws as `commit` does.
   */
  async rehearse(changes: Commit): Promise<void> {
    await this.#operationsOf(changes);
  }

  async #operationsOf(changes: Commit): Promise<WriteOperation[]> {
    const { domains, vbds, generations, replicas, placements, history, custody, points } = this.#repositories;
    const { domain, log, custody: certificates } = changes;
    // Each of these functions reads from the database before it returns its operations. Run them at the same time,
    // because a frozen guest may be waiting.
    const reading = await Promise.all([
      domain === undefined ? [] : domains.putOperations(domain),
      log === undefined ? [] : generations.replaceOperations(log.domain, log.entries),
      certificates === undefined ? [] : custody.putOperations(certificates),
      changes.history === undefined ? [] : history.addOperations(changes.history),
    ]);
    const operations: WriteOperation[] = reading.flat();
    for (const migration of [changes.journalRemoved ?? []].flat())
      operations.push(this.records.remove(migration));
    if (changes.journal !== undefined) {
      operations.push(this.records.put([changes.journal.record.migration], changes.journal));
    }
    for (const vbd of changes.vbdsRemoved ?? []) operations.push(vbds.removeOperation(vbd));
    for (const vbd of changes.vbds ?? []) operations.push(vbds.putOperation(vbd));
    for (const replica of changes.replicas ?? []) operations.push(replicas.putOperation(replica));
    if (changes.placement !== undefined) operations.push(placements.putOperation(changes.placement));
    if (changes.point !== undefined) operations.push(points.putOperation(changes.point));
    const { keptPoints, sums, terms, trials } = this.#repositories;
    if (changes.keptPoints !== undefined) operations.push(keptPoints.putOperation(changes.keptPoints));
    if (changes.sums !== undefined) operations.push(sums.putOperation(changes.sums));
    if (changes.terms !== undefined) operations.push(terms.putOperation(changes.terms));
    if (changes.trial !== undefined) operations.push(trials.putOperation(changes.trial));
    return operations;
  }
}
