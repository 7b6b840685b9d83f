/**
 * All of a host's durable knowledge: the repositories in one bundle, and the LevelDB that stores them.
 *
 * Only one process can open a LevelDB. So the daemon's control process opens it, and the data process calls it by
 * RPC. Therefore every method is asynchronous, and its arguments and results can be copied by `structuredClone`.
 */

import type { Reserve } from "../files/space-reserve.ts";
import { CustodyRepository } from "./custody-repository.ts";
import { DomainRepository } from "./domain-repository.ts";
import { ExportRepository } from "./export-repository.ts";
import { FailureRepository } from "./failure-repository.ts";
import { ForecastRepository } from "./forecast-repository.ts";
import { GenerationRepository } from "./generation-repository.ts";
import { GuardRepository } from "./guard-repository.ts";
import { GuardSeal } from "./guard-seal.ts";
import type { KeyValueStore } from "./key-value-store.ts";
import { LabelRepository } from "./label-repository.ts";
import { LevelStore } from "./level-store.ts";
import { HistoryRepository } from "./migration-history.ts";
import { JournalRepository } from "./migration-journal.ts";
import { type FolderPlace, followFolder } from "./moved-folder.ts";
import { PerDomainRepository } from "./per-domain-repository.ts";
import { PlacementRepository } from "./placement-repository.ts";
import { KeptPointsRecord, TermsRecord } from "./point-records.ts";
import { PointRepository } from "./point-repository.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";
import { RepairRecord, UserRecord } from "./records.ts";
import { ReplicaRepository } from "./replica-repository.ts";
import { ReplicationRepository } from "./replication-repository.ts";
import { bringToSchema, type SchemaOptions } from "./schema.ts";
import { SumsRecord } from "./sums-record.ts";
import { TrialRecord } from "./trial-record.ts";
import { VbdRepository } from "./vbd-repository.ts";
import { WaitingRepository } from "./waiting-repository.ts";

/** The methods of a repository that both processes may call. The others build batches, or serve `verify`. */
type Calls<Repository> = Omit<Repository, "invalid" | `${string}Operation${"" | "s"}`>;

export type Metadata = Pick<StoredMetadata, "verify" | "close"> & {
  readonly [Name in Exclude<keyof StoredMetadata, "verify" | "close">]: Calls<StoredMetadata[Name]>;
};

/** A host's complete metadata, stored in any key-value store. */
export class StoredMetadata {
  readonly domains: DomainRepository;
  readonly vbds: VbdRepository;
  readonly generations: GenerationRepository;
  readonly replicas: ReplicaRepository;
  readonly placements: PlacementRepository;
  readonly labels: LabelRepository;
  readonly history: HistoryRepository;
  readonly custody: CustodyRepository;
  readonly guards: GuardRepository;
  readonly journal: JournalRepository;
  readonly exports: ExportRepository;
  readonly waiting: WaitingRepository;
  readonly forecasts: ForecastRepository;
  readonly failures: FailureRepository;
  readonly replications: ReplicationRepository;
  readonly points: PointRepository;
  readonly trials: PerDomainRepository<TrialRecord>;
  readonly keptPoints: PerDomainRepository<KeptPointsRecord>;
  readonly sums: PerDomainRepository<SumsRecord>;
  readonly terms: PerDomainRepository<TermsRecord>;
  readonly #store: KeyValueStore;

  constructor(store: KeyValueStore, seal?: GuardSeal) {
    this.#store = store;
    this.domains = new DomainRepository(store);
    this.vbds = new VbdRepository(store);
    this.generations = new GenerationRepository(store);
    this.replicas = new ReplicaRepository(store);
    this.placements = new PlacementRepository(store);
    this.labels = new LabelRepository(store);
    this.history = new HistoryRepository(store);
    this.custody = new CustodyRepository(store);
    this.guards = new GuardRepository(store, seal);
    this.points = new PointRepository(store);
    this.keptPoints = new PerDomainRepository(store, "keptPoints", KeptPointsRecord);
    this.sums = new PerDomainRepository(store, "sums", SumsRecord);
    this.terms = new PerDomainRepository(store, "terms", TermsRecord);
    this.journal = new JournalRepository(store, this);
    this.trials = new PerDomainRepository(store, "trial", TrialRecord);
    this.waiting = new WaitingRepository(store);
    this.exports = new ExportRepository(store);
    this.forecasts = new ForecastRepository(store);
    this.failures = new FailureRepository(store);
    this.replications = new ReplicationRepository(store);
  }

  /** Reads all records and returns those that cannot be read. */
  async verify(): Promise<InvalidRecord[]> {
    const repositories = [
      this.domains,
      this.vbds,
      this.generations,
      this.replicas,
      this.placements,
      this.labels,
      this.history,
      this.custody,
      this.journal,
      this.keptPoints,
      this.sums,
      this.terms,
      this.guards,
      this.trials,
      this.waiting,
      this.forecasts,
      this.failures,
      this.replications,
      this.points,
      this.exports,
    ];
    return (await Promise.all(repositories.map((repository) => repository.invalid()))).flat();
  }

  /** Waits for calls in progress, then closes. Idempotent. Afterwards every other call throws METADATA_CLOSED. */
  async close(): Promise<void> {
    await this.#store.close();
  }
}

export class LevelMetadata extends StoredMetadata {
  /**
   * If the folder was repaired, the path of the copy that was made before. After a repair, the journal may be outdated,
   * so no VM starts automatically on this host.
   */
  readonly repaired: string | undefined;
  readonly #store: KeyValueStore;
  readonly #users: RecordSpace<UserRecord>;

  private constructor(store: KeyValueStore, folder: string, repaired: string | undefined) {
    super(store, new GuardSeal(store, folder));
    this.repaired = repaired;
    this.#store = store;
    this.#users = new RecordSpace(store, "meta", UserRecord);
  }

  /** Returns the id of the host that used the folder last; undefined for a new folder. */
  async usedBy(): Promise<string | undefined> {
    return (await this.#users.get("user"))?.host;
  }

  /** Updates the stored paths of files if the data folder was moved. Returns the folder's earlier paths, if any. */
  async follow(folder: FolderPlace): Promise<readonly string[]> {
    return followFolder(this.#store, folder);
  }

  async useBy(host: string): Promise<void> {
    await this.#store.write([this.#users.put(["user"], { host })], { sync: true });
  }

  /**
   * Opens the metadata in a folder, or begins it in an empty one. Throws METADATA_LOCKED, METADATA_CORRUPT,
   * METADATA_RECORDS_DROPPED, METADATA_FULL, METADATA_UNAVAILABLE, METADATA_FOREIGN, METADATA_SCHEMA_NEWER; then the
   * folder is closed and unchanged.
   */
  static async open(
    options: SchemaOptions & { reserve?: Reserve; onWritten?(): void },
  ): Promise<LevelMetadata> {
    const store = await LevelStore.open(options.folder, options.reserve);
    store.onWritten = options.onWritten;
    try {
      await bringToSchema(store, options);
      const repair = await new RecordSpace(store, "meta", RepairRecord).get("repair");
      return new LevelMetadata(store, options.folder, repair?.copy);
    } catch (error) {
      await store.close();
      throw error;
    }
  }
}
