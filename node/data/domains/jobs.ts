/** Lists the jobs that run on each VM, and admits new ones by `job-table.ts`. */

import { setTimeout as pause } from "node:timers/promises";
import { hasHome } from "../../../storage/files/disk-threads.ts";
import { migrationsWhere } from "../../../storage/metadata/journal-queries.ts";
import { type KeyedLock, untilAborted } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { DataDeps } from "../deps.ts";
import { awaitDisks } from "./disks/answering-disks.ts";
import { type Answer, answerOf, JOBS, type JobKind } from "./job-table.ts";

/** Allows for a source that has restarted, and has to dial again. */
const SETTLING_MS = 15_000;
const SETTLING_POLL_MS = 50;

/** `name` is for error messages. `host` is the other host of a job that has one. */
type Subject = { id: string; name?: string; host?: string | undefined };

export type Job = Subject & {
  kind: JobKind;
  /** Fires when the job has to end. */
  signal: AbortSignal;
  finished: Promise<void>;
  /** Fires the signal, and resolves when the job has finished. */
  end(reason: string): Promise<void>;
  /** Takes the job off the list. Only for the caller of `begin`. */
  finish(): void;
};

export class Jobs {
  /** Returns the id of the VM's migration. `Migrations` lists those itself, because they outlast a restart. */
  migrationOf: (domain: string) => string | undefined = () => undefined;
  /** Returns the destination of the VM's migration, as long as that leaves the guest on its own disks. */
  sharingMigrationTo: (domain: string) => string | undefined = () => undefined;
  /** Resolves when no aborted migration to this host still removes the VM's guest, or closes its copies. */
  untilTidied: (domain: string) => Promise<void> = async () => undefined;
  /** Resolves when the VM's migration has ended, and the VM stays here. */
  cancelMigration: (domain: string, reason: string) => Promise<unknown> = async () => undefined;
  /** Forgets the VM's ended migrations whose other host is no member any more. Returns a member that one waits for. */
  forgetEnded: (domain: string) => Promise<string | undefined> = async () => undefined;
  /** Ends all readers of the VM's recovery points. `KeptPoints` tracks them itself, under the `points` lock. */
  endPins: (domain: string, reason: string) => Promise<void> = async () => undefined;
  /** Returns the VMs whose recovery points are being read, except by a check. */
  pinned: () => string[] = () => [];
  /** Called when a job of the VM has finished. */
  onFinish: (domain: string) => void = () => undefined;
  readonly #deps: DataDeps<"hostName" | "metadata">;
  readonly #lock: KeyedLock;
  readonly #running = new Set<Job>();

  constructor(deps: DataDeps<"hostName" | "metadata">, lock: KeyedLock) {
    this.#deps = deps;
    this.#lock = lock;
  }

  /** Runs `work` as a job. Throws the table's error if it is refused, and FILE_UNUSABLE if a disk hangs. */
  async run<T>(vm: Subject, kind: JobKind, work: (job: Job) => Promise<T>): Promise<T> {
    const job = await this.begin(vm, kind);
    const { locks, beginsAtOnce } = JOBS[kind];
    const start = async (): Promise<T> => {
      if (!beginsAtOnce && hasHome()) await awaitDisks(this.#deps, vm.id, job.signal);
      // A migration may have begun while the job waited for the lock.
      if (locks && answerOf(kind, "migration") === "is refused") this.refuseMoving(vm);
      return work(job);
    };
    try {
      return await (locks ? this.#lock.run(vm.id, start) : start());
    } finally {
      job.finish();
    }
  }

  /** Starts a job that outlives its caller and does not take the VM's lock. Registers it before the first await. */
  async begin(vm: Subject, kind: JobKind): Promise<Job> {
    this.refuse(vm, kind);
    const [ending, earlier] = [this.#met(vm, kind, "ends it"), this.#met(vm, kind, "waits")];
    const job = this.#add(vm, kind);
    try {
      if (JOBS[kind].cancelsPrecopy && this.isMoving(vm.id))
        await this.cancelMigration(vm.id, "the VM is being stopped");
      await Promise.all(ending.map((other) => other.end(JOBS[kind].says)));
      if (answerOf(kind, "pin") === "ends it") await this.endPins(vm.id, JOBS[kind].says);
      for (const { finished } of earlier) await untilAborted(finished, job.signal);
      return job;
    } catch (error) {
      job.finish();
      throw error;
    }
  }

  /** Returns the running jobs of these kinds: those of one VM, or of all. */
  list(kinds: readonly JobKind[], domain?: string): Job[] {
    return [...this.#running].filter(({ id, kind }) => kinds.includes(kind) && id === (domain ?? id));
  }

  /** Ends all jobs of these kinds, because the daemon stops. */
  async stop(kinds: readonly JobKind[]): Promise<void> {
    await Promise.all(this.list(kinds).map((job) => job.end("this host's daemon is stopping")));
  }

  /** Returns the kind of a running job that would refuse this one now. */
  obstacle(vm: Subject, kind: JobKind): JobKind | undefined {
    const isRefused = answerOf(kind, "migration") === "is refused" && this.isMoving(vm.id);
    if (isRefused && !this.#isLetInByMigration(vm, kind)) return "migration";
    return this.#met(vm, kind, "is refused")[0]?.kind;
  }

  #isLetInByMigration({ id, host }: Subject, kind: JobKind): boolean {
    const destination = this.sharingMigrationTo(id);
    const { uses = [], cancelsPrecopy = false } = JOBS[kind];
    return destination !== undefined && destination !== host && (uses.includes("disks") || cancelsPrecopy);
  }

  /** Ends the jobs that have run beside the VM's migration. */
  async endForMigration(id: string): Promise<void> {
    const readers = this.#met({ id }, "switch", "ends it");
    await Promise.all(readers.map((job) => job.end(JOBS.migration.says)));
  }

  /** Throws the table's error if the job would be refused now. */
  refuse(vm: Subject, kind: JobKind): void {
    const obstacle = this.obstacle(vm, kind);
    if (obstacle === undefined) return;
    const { refusedBy = [], error } = JOBS[kind];
    const [domain, reason] = [vm.name ?? vm.id, JOBS[obstacle].says];
    if (obstacle === "migration" && refusedBy.includes(obstacle)) this.refuseMoving(vm);
    if (obstacle === "shutdown" && refusedBy.includes(obstacle))
      throw new NodeError("DOMAIN_STOPPING", { domain });
    throw error?.({ domain, reason, host: this.#deps.hostName }) ?? new NodeError("USAGE", { reason });
  }

  /** True while a migration of the VM to or from this host is not over. One that waits for its turn does not count. */
  isMoving(domain: string): boolean {
    return this.migrationOf(domain) !== undefined;
  }

  /** Throws MIGRATION_BUSY if the VM is moving. */
  refuseMoving({ id, name = id }: Subject): void {
    const migration = this.migrationOf(id);
    if (migration !== undefined) throw new NodeError("MIGRATION_BUSY", { domain: name, migration });
  }

  /**
   * Throws MIGRATION_BUSY if the journal has a migration of the VM that has not ended, as just after a restart. An ended one
   * is no obstacle, even if its other host has not confirmed the end: that host may be down for long.
   */
  async refuseUndecided({ id, name = id }: Subject): Promise<void> {
    const [open] = await migrationsWhere(this.#deps.metadata, "mayChangeOwner", id);
    if (open !== undefined)
      throw new NodeError("MIGRATION_BUSY", { domain: name, migration: open.record.migration });
  }

  /**
   * Throws MIGRATION_BUSY if this host still has to tell another one how a migration of the VM has ended. Waits up to
   * `patienceMs` for that, because `migrate` returns before those last messages.
   */
  async refuseUnsettled({ id, name = id }: Subject, patienceMs = SETTLING_MS): Promise<void> {
    const waitsFor = await this.forgetEnded(id);
    for (const endMs = performance.now() + patienceMs; ; await pause(SETTLING_POLL_MS)) {
      const [entry] = await migrationsWhere(this.#deps.metadata, "isUnsettled", id);
      if (entry === undefined) return;
      this.refuseMoving({ id, name });
      const facts = { domain: name, migration: entry.record.migration, ...(waitsFor && { waitsFor }) };
      if (performance.now() >= endMs) throw new NodeError("MIGRATION_BUSY", facts);
    }
  }

  /** Returns the running jobs whose conflict with a new job of `kind` resolves to `answer`. */
  #met({ id, host }: Subject, kind: JobKind, answer: Answer): Job[] {
    const isApart = (job: Job): boolean | undefined =>
      JOBS[kind].isPerHost && JOBS[job.kind].isPerHost && (host ?? job.host) !== (job.host ?? host);
    return [...this.#running].filter(
      (job) => job.id === id && !isApart(job) && answerOf(kind, job.kind) === answer,
    );
  }

  #add({ id, host }: Subject, kind: JobKind): Job {
    const stop = new AbortController();
    const { promise: finished, resolve } = Promise.withResolvers<void>();
    const end = (reason: string): Promise<void> => {
      stop.abort(new Error(reason));
      return finished;
    };
    const finish = (): void => {
      if (this.#running.delete(job)) this.onFinish(id);
      resolve();
    };
    const job: Job = { id, host, kind, signal: stop.signal, finished, end, finish };
    this.#running.add(job);
    return job;
  }
}
