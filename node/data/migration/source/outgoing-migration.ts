/**
 * One migration out of this host. Starts the driver that performs the migration, gives it the VM's disks, and tells
 * callers about the progress and the result.
 */

import { messageOf } from "../../../../protocol/errors.ts";
import { type PauseSettings, pauseRulesOf } from "../../../../protocol/pause-policy.ts";
import {
  hasEnded,
  isBeforeHandover,
  type SourceContext,
  type SourceEffect,
  type SourceState,
} from "../../../../protocol/source.ts";
import { isOffState } from "../../../../protocol/travelling-state.ts";
import type { FdBlockStore } from "../../../../storage/blocks/fd-block-store.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { untilAborted } from "../../../../storage/queues.ts";
import type { BandwidthRule, HopReport, MigrationSummary, Progress } from "../../../contract/api.ts";
import { isOff } from "../../../hypervisors/hypervisor.ts";
import type { Attachment } from "../../attachment/attachment.ts";
import { CopyAttachment, type CopyFile, openCopy } from "../../attachment/copy-attachment.ts";
import { FencedAttachment } from "../../attachment/fenced-attachment.ts";
import { RestingAttachment } from "../../attachment/resting-attachment.ts";
import { openingBlocks } from "../../domains/disks/qcow2-vbds.ts";
import { openResting } from "../../domains/disks/resting-domain.ts";
import { ForetoldMove } from "../../forecast/foretold-move.ts";
import type { HookFacts } from "../../hooks/hooks.ts";
import { RateLimiter } from "../../transfer/rate-limiter.ts";
import { Limit, wait } from "../../transfer/stall-watch.ts";
import { borrowSums } from "../borrowed-sums.ts";
import { PhaseNews } from "../phase-news.ts";
import { reasonOf } from "../session.ts";
import { HandoverRecords } from "./handover-records.ts";
import { isUndecided, isUnheard, LockHold } from "./lock-hold.ts";
import type { Names, Outcome } from "./outcome.ts";
import type { OutgoingDeps, SharedLocks } from "./outgoing-deps.ts";
import type { PreMigrate } from "./pre-migrate.ts";
import type { Resting } from "./source-deps.ts";
import { SourceDriver } from "./source-driver.ts";
import type { SourceFigures } from "./source-figures.ts";
import type { ReplicationAccess } from "./travelling-replication.ts";

const PROGRESS_EVERY_MS = 250;
/** The destination would not know that it has to thaw them. */
export const NOT_THAWED = "its guest agent has not confirmed the thaw of its file systems after --quiesce";

/** A failure is reported after this time, even if the destination has not confirmed it. */
const TIDYING_MS = 3_000;

export class OutgoingMigration {
  /** Set this before `start` if the destination may delete its older recovery points. */
  mayDropPoints = false;
  /** Set this before `start` if layers were sent for this migration. */
  layersSent: HopReport["layers"];
  /** Set this before `start`: the options of this migration that replace the host's settings. */
  pause: Partial<PauseSettings> = {};
  readonly context: SourceContext;
  /** Resolves when it is known where the VM is. The caller of the migration waits for it. */
  readonly settled: Promise<Outcome>;
  /** Resolves when the destination has been told how the migration ended, so that nothing is left to do. */
  readonly ended: Promise<void>;
  readonly #deps: OutgoingDeps;
  readonly #domain: DomainRecord;
  readonly #to: string;
  readonly #settle = Promise.withResolvers<Outcome>();
  /** Resolves when the VM runs at the destination, even while blocks are still being sent. */
  readonly #arrive = Promise.withResolvers<Outcome>();
  readonly #end = Promise.withResolvers<void>();
  readonly #listeners = new Set<(progress: Progress) => void>();
  readonly #startedAtMs: number;
  #driver: SourceDriver | undefined;
  /** The disks of a VM that is off. Nothing else uses them, so the migration closes them. */
  #resting: Attachment | undefined;
  /** Why a restored migration cannot open its disks; undefined once they are open. */
  #diskProblem: string | undefined;
  /** Resolves when a restored migration no longer waits for its disks. Never rejects. */
  #awaitingDisks: Promise<void> | undefined;
  readonly #stopping = new AbortController();
  readonly #initial: SourceState;
  readonly #records: HandoverRecords;
  readonly #placementNews = new PhaseNews(() => this.#deps.changed(this.#domain.id));
  readonly #progressNews = new PhaseNews(() => this.#tellProgress());
  /** Limits how long the caller waits for a silent peer. The migration itself waits without a limit. */
  readonly #patience: Limit;
  #lastProgressMs = 0;
  #lastPhase: SourceState["phase"] | undefined;
  #lastLink: string | undefined;
  #cancelReason: string | undefined;
  readonly #limiter: RateLimiter;
  #hasLeft: boolean;
  #isInHistory = false;
  #isAborted = false;
  #mayHaveGuestThere = false;
  readonly #locks: SharedLocks;
  readonly #hold: LockHold;
  readonly #foretold: ForetoldMove;

  constructor(
    deps: OutgoingDeps,
    {
      domain,
      context,
      to,
      locks,
    }: { domain: DomainRecord; context: SourceContext; to: string; locks: SharedLocks },
    initial: SourceState,
  ) {
    this.#deps = deps;
    this.#domain = domain;
    this.context = context;
    this.#to = to;
    this.#locks = locks;
    this.#hold = new LockHold(locks, this);
    this.#initial = initial;
    // True if what is left of the VM here has become a replica. The phase `finishing` is recorded only after that.
    this.#hasLeft = initial.phase === "finishing";
    this.#records = new HandoverRecords(deps, domain, context);
    this.settled = this.#settle.promise;
    this.ended = this.#end.promise;
    this.#startedAtMs = deps.clock.wallMs();
    const { stallTimeoutMs, bandwidthMaxBytesPerSecond: bytesPerSecond } = deps.link;
    this.#limiter = new RateLimiter(deps.clock, bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]);
    this.#foretold = new ForetoldMove(deps, context, {
      bytesPerSecondMax: () => this.#limiter.ruledBytesPerSecond,
      memorySent: () => this.#driver?.meter.report().memoryBytesSent ?? 0,
      pause: () => pauseRulesOf({ ...deps.link, ...this.pause }),
      zeroesSent: () => this.#driver?.meter.zeroBytes ?? 0,
    });
    this.#patience = new Limit(stallTimeoutMs, () => {
      // The destination has just answered. The report follows when the guest that stayed here has ended.
      if (hasArrived(this.state)) return;
      this.#leaveOpen(this.problem ?? `${to} has not answered for ${stallTimeoutMs / 1000} s`);
    });
  }

  /** Why the destination does not run the VM that was handed over to it, or no longer stores its blocks. */
  get problem(): string | undefined {
    const { state } = this;
    if (this.#diskProblem !== undefined) return this.#diskProblem;
    return state.phase === "handing-over" || state.phase === "post-copy" ? state.problem : undefined;
  }

  get names(): Names {
    const { isOff } = this;
    return { domain: this.#domain.name, self: this.#deps.hostName, to: this.#to, isOff };
  }

  get state(): SourceState {
    return this.#driver?.state ?? this.#initial;
  }

  /** True if the VM has no guest, so that only its disks and its definition move. */
  get isOff(): boolean {
    const { state, leftAs = state } = this.#domain;
    return isOffState(leftAs);
  }

  /** True until the VM's host is known and all blocks have been sent. */
  get isUndecided(): boolean {
    return isUndecided(this.state);
  }

  /** True while the guest uses its own disks, so that other jobs may read them too. */
  get sharesDisks(): boolean {
    return this.#driver?.rounds.areShared === true;
  }

  /** True while the migration waits for its destination and uses nothing of this host. */
  get isResting(): boolean {
    return this.#hold.isResting;
  }

  /** True after the handover, until what is left of the VM here has become a replica. */
  get isLeaving(): boolean {
    const { phase } = this.state;
    if (phase === "finishing" || phase === "completed") return !this.#hasLeft;
    return phase === "handing-over" || phase === "post-copy";
  }

  /** Starts a new migration. Throws MIGRATION_FAILED if the hook refuses it. */
  async start(effects: readonly SourceEffect[], hook: PreMigrate): Promise<void> {
    await hook.ask();
    const attachment = await this.#attachment();
    await this.#deps.replication.newerCopies.beforeMigration(this.#domain, this.context.destination);
    await this.#drive(effects, attachment);
  }

  /**
   * Continues a migration from the journal. After a handover, waits in the background for disks that cannot be opened:
   * their storage may be mounted after the daemon has started, and the destination needs their blocks.
   */
  async restore(effects: readonly SourceEffect[]): Promise<void> {
    const isRead = this.#initial.phase === "handing-over";
    const attachment = isRead ? await this.#tryDisks() : await this.#attachment();
    if (attachment !== undefined) return this.#drive(effects, attachment);
    this.#awaitingDisks = this.#awaitDisks(effects).catch((error: unknown) => {
      const facts = { migration: this.context.migration, reason: messageOf(error) };
      this.#deps.log.error("a migration could not be continued after the restart", facts);
    });
  }

  async #awaitDisks(effects: readonly SourceEffect[]): Promise<void> {
    const { signal } = this.#stopping;
    if (signal.aborted) return;
    // As with a silent destination, `cancel` gets an answer, and other migrations go first.
    this.#patience.see(true);
    this.#hold.observe(this.state);
    for (;;) {
      await wait(this.#deps.link.reconnectDelayMs.max, signal);
      if (signal.aborted) return;
      const attachment = await this.#tryDisks();
      if (attachment !== undefined)
        return signal.aborted ? attachment.close() : this.#drive(effects, attachment);
    }
  }

  /** Opens the disks. If that fails, notes the reason and returns undefined. */
  async #tryDisks(): Promise<Attachment | undefined> {
    const { hostName, log } = this.#deps;
    try {
      const attachment = await this.#attachment();
      this.#diskProblem = undefined;
      return attachment;
    } catch (error) {
      const reason = messageOf(error);
      if (this.#diskProblem === undefined)
        log.error("a migration waits for its disks", { migration: this.context.migration, reason });
      this.#diskProblem = `${hostName} cannot open the VM's disks, and keeps trying: ${reason}`;
      return undefined;
    }
  }

  async #drive(effects: readonly SourceEffect[], attachment: Attachment): Promise<void> {
    const { domains, log, faults, clock, cores, network, keptMemory } = this.#deps;
    const { context } = this;
    await this.#records.open();
    if (this.#initial.phase !== "negotiating") await this.#foretold.resume();
    const files = this.#initial.phase === "negotiating" ? await domains.vbds.filesOf(this.#domain) : [];
    const hasQcow2 = files.some(({ isQcow2 }) => isQcow2);
    const way = this.#locks.dials.to(context.destination);
    const reading = { domain: this.#domain, host: context.destination };
    const driver: SourceDriver = new SourceDriver(
      this.#initial,
      hasQcow2 ? { ...context, firstBlocks: openingBlocks(files, { isExact: false }) } : context,
      {
        // A migration that has begun must reach its end, whichever version the destination runs by then.
        network: {
          dial: (...to) => (this.state.phase === "negotiating" ? way : network.ungated).dial(...to),
        },
        hypervisor: domains.hypervisor(context.domain.hypervisor),
        attachment,
        clock,
        cores,
        log: log.child({ migration: context.migration, domain: context.domain.id }),
        faults,
        keptMemory,
        protection: this.#protection(),
        toName: this.#to,
        isPaused: this.#domain.state === "suspended",
        notePause: async (isPaused) => {
          const record = await domains.mine(this.#domain.id);
          await domains.store({ domain: { ...record, state: isPaused ? "suspended" : "running" } });
        },
        isOff: this.isOff,
        filter: this.#deps.filterComparison({
          ...reading,
          written: () => attachment.written(),
          reader: {
            harvest: () => driver.rounds.harvest(),
            takeOver: async () => void (await driver.rounds.switchOver()),
          },
          refuseChanged: attachment instanceof RestingAttachment ? attachment.refuseChanged : undefined,
        }),
        reads: this.#deps.checkReads({
          ...reading,
          // A read may outlast the rounds, and the guest may use its disks directly then.
          written: (vbd) =>
            this.isOff || attachment.roundOf(vbd) || !isBeforeHandover(this.state)
              ? attachment.writtenOf?.(vbd)
              : undefined,
          isHandedOver: () => !isBeforeHandover(this.state),
          refuseChanged: async () =>
            attachment instanceof RestingAttachment
              ? attachment.refuseChanged()
              : attachment.refuseOutdated?.(),
        }),
        directReads: this.#deps.checkReads({ ...reading, written: (vbd) => attachment.writtenOf?.(vbd) }),
        endReaders: () => domains.jobs.endForMigration(context.domain.id),
        refuseFrozen: async () => {
          if (!(await this.#deps.freezer.isThawedSoon(context.domain.id))) throw new Error(NOT_THAWED);
        },
        openingBlocks: hasQcow2 ? () => openingBlocks(files, { isExact: true }) : undefined,
        resting: this.isOff ? await this.#restingDomain() : undefined,
        persist: (record) => this.#records.persist(record),
        rehearse: () => this.#records.rehearse(),
        forget: () => this.#deps.metadata.journal.remove(context.migration),
        takeMemoryLock: async () => {
          const askedAtMs = clock.nowMs();
          await this.#hold.take();
          this.#foretold.meter.memoryBegins(clock.nowMs() - askedAtMs);
          // The migration may have ended while it waited for the memory lock: it then passes the lock on.
          this.#hold.observe(this.state);
        },
        memoryPassed: (...pass) => this.#foretold.meter.memoryPassed(...pass),
        beforeFreeze: () => this.#beforeFreeze(),
        lendLease: () => this.#deps.lendLease(context.domain.id, context.destination),
        keepReplica: (generation) => this.#keepReplica(generation, attachment),
        fenced: (written) => this.#records.fenced(written),
        loading: () => this.#records.prepare(),
        changed: (state) => this.#changed(state),
      },
      {
        ...this.#deps.link,
        ...this.pause,
        limiter: this.#limiter,
        address: way.address,
      },
    );
    this.#driver = driver;
    await driver.start(effects);
    // The migration may have been cancelled while the hook ran.
    if (this.#cancelReason !== undefined) driver.cancel(this.#cancelReason);
  }

  #protection(): ReplicationAccess {
    const { replication } = this.#deps;
    const { destination: to } = this.context;
    return {
      mayDropPoints: this.mayDropPoints,
      terms: () => replication.terms(this.#domain),
      changes: () => replication.changesOfMove(this.#domain, to),
      since: (point, written) => replication.since(this.#domain, to, point, written),
      lacks: (written) => replication.lacking.lacks(this.#domain, written),
    };
  }

  /**
   * Returns the functions that forbid and allow starts by other programs; undefined if only Sojourn can start the VM.
   */
  async #restingDomain(): Promise<Resting | undefined> {
    const { domains } = this.#deps;
    const resting = domains.hypervisor(this.#domain.hypervisor).manager?.resting;
    if (resting === undefined) return undefined;
    const spec = domains.vbds.spec(this.#domain, await domains.vbds.vbdsOf(this.#domain));
    return { leaves: () => resting.leaves(spec), stays: () => resting.stays(spec) };
  }

  /**
   * Runs the `pre-freeze` hook. Then waits until this host has loaded the memory of any arriving guest that is frozen,
   * so that guests are frozen one after the other. The wait is limited, because the other guest may itself wait for a
   * third host.
   */
  async #beforeFreeze(): Promise<void> {
    const { hooks, link } = this.#deps;
    if (this.isOff) return;
    await hooks.run("pre-freeze", this.#facts());
    const isFree = new AbortController();
    void this.#locks.untilNoneIsLoaded().then(() => isFree.abort());
    await wait(link.freezeTimeoutMs, isFree.signal);
  }

  #facts(): HookFacts {
    const { context } = this;
    return {
      domain: context.domain.id,
      name: context.domain.name,
      migration: context.migration,
      from: this.#deps.hostName,
      to: this.#to,
      generation: context.generation + 1,
    };
  }

  /** Limits the rate at which the migration sends from now on, instead of the host's configuration. */
  limitBandwidth(rules: readonly BandwidthRule[]): void {
    this.#limiter.change(rules);
  }

  /** Asks the migration to stop. Resolves when it is known where the VM is: a handover may have been faster. */
  cancel(reason: string): Promise<Outcome> {
    const { migration, domain } = this.context;
    this.#deps.log.info("cancel asked for", { migration, domain: domain.id, reason });
    this.#cancelReason = reason;
    this.#driver?.cancel(reason);
    return Promise.race([this.#arrive.promise, this.settled]);
  }

  /**
   * The guest has ended, so there is nothing to move. Changes nothing from the freeze on: if all memory has left this
   * host, the guest goes on at the destination; if not, the memory stream fails.
   */
  guestEnded(): void {
    const { phase } = this.state;
    if (phase === "freezing" || phase === "preparing" || !isBeforeHandover(this.state)) return;
    this.#driver?.cancel("its guest ended");
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    if (this.#awaitingDisks !== undefined) await this.#awaitingDisks;
    await this.#driver?.stop();
    await this.#resting?.close();
    this.#patience.see(false);
    this.#hold.stop();
    this.#leaveOpen("the daemon was stopped");
  }

  /** Tells the caller why the migration has no result yet. The migration itself goes on as soon as it can. */
  #leaveOpen(reason: string): void {
    const { phase } = this.state;
    const isThere = phase === "post-copy" || hasArrived(this.state);
    const kind = phase === "handing-over" ? "undecided" : isThere ? "unfinished" : "failed";
    this.#settle.resolve({ kind, reason });
  }

  onProgress(listener: (progress: Progress) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  summary(): MigrationSummary | undefined {
    const progress = this.#driver?.meter.progress(this.state);
    if (progress === undefined) return undefined;
    return {
      ...progress,
      ...this.#driver?.memory.progress(),
      ...this.#foretold.progress(this.state),
      migration: this.context.migration,
      fromName: this.#deps.hostName,
      toName: this.#to,
    };
  }

  /** What the migration has sent so far. Call it only after `start`. */
  figures(): SourceFigures {
    return { ...this.#driver!.meter.report(), ...this.#driver!.memory.report() };
  }

  /** The disks to read from: the VM's own attachment, or the bare files once the VM has been handed over. */
  async #attachment(): Promise<Attachment> {
    const { domains, self } = this.#deps;
    const { generation } = this.context;
    const { phase } = this.#initial;
    if (this.#domain.owner === self) {
      if (phase === "negotiating" && this.isOff) {
        this.#resting = await openResting(domains, this.#domain);
        return this.#resting;
      }
      const own = domains.vbds.attachment(this.#domain.id);
      if (own !== undefined) return own;
      if (phase === "negotiating") return domains.vbds.open(this.#domain);
    }
    // Only in this phase may the destination still need blocks from this host. In the others it only has to be told
    // how the migration ended.
    const isRead = phase === "handing-over";
    return new FencedAttachment(
      await openAll(isRead ? await domains.vbds.leftFilesOf(this.#domain) : []),
      generation,
    );
  }

  /** Closes the files and stores their identity, by which a later migration recognises the replica. */
  async #keepReplica(generation: number, attachment: Attachment): Promise<void> {
    const { domains, metadata, self, clock } = this.#deps;
    await attachment.close();
    const { id } = this.#domain;
    const replica = {
      domain: id,
      host: self,
      generation,
      updatedAt: clock.wallMs(),
      state: "whole" as const,
    };
    const vbds = await domains.vbds.identify(this.#domain);
    const sums = await domains.vbds.sums.left({ id, generation }, { vbds, written: this.#records.written });
    this.#hasLeft = true;
    // Without the identity, a migration back to this host compares hashes. Nothing else depends on it, so only log an
    // error.
    await metadata.journal.commit({ vbds, sums, replicas: [replica] }).catch((error: unknown) => {
      this.#deps.log.warn(
        "the fingerprint of the replica left here could not be saved: a migration back will compare the whole disks",
        { domain: id, reason: reasonOf(error) },
      );
    });
    const { destination } = this.context;
    void borrowSums(this.#deps, { domain: id, generation, destination, vbds, limiter: this.#limiter });
    for (const { name: vbd, sizeBytes, identity } of vbds) {
      const foundBytes = Number(identity?.sizeBytes ?? sizeBytes);
      if (foundBytes <= sizeBytes) continue;
      // The disk was enlarged on this host while the VM migrated. The VM does not see the new size at the destination,
      // so tell the operator what to do.
      const what =
        "a disk was enlarged while its VM migrated away: run `sojourn resize` on the new host to get that size";
      this.#deps.log.warn(what, { domain: id, vbd, to: this.#to, sizeBytes, foundBytes });
    }
  }

  #tellProgress(): void {
    const progress = this.#driver?.meter.progress(this.state);
    if (progress !== undefined) for (const listener of this.#listeners) listener(progress);
  }

  #changed(state: SourceState): void {
    const { clock, log } = this.#deps;
    const now = clock.nowMs();
    const isNewPhase = state.phase !== this.#lastPhase;
    if (isNewPhase)
      log.info("phase changed", {
        migration: this.context.migration,
        domain: this.context.domain.id,
        from: this.#lastPhase,
        to: state.phase,
      });
    this.#lastPhase = state.phase;
    if (isNewPhase && (state.phase === "handing-over" || state.phase === "post-copy"))
      this.#placementNews.tell(state.phase);
    // Always report a lost link at once: no further update may follow for a long time.
    const link = "link" in state ? state.link : undefined;
    const isNews = isNewPhase || link !== this.#lastLink;
    this.#lastLink = link;
    if (this.#driver !== undefined && (isNews || now - this.#lastProgressMs >= PROGRESS_EVERY_MS)) {
      this.#lastProgressMs = now;
      this.#progressNews.tell(state.phase);
    }
    this.#foretold.observe(state);
    this.#patience.see(isUnheard(state));
    this.#hold.observe(state);
    this.#mayHaveGuestThere ||= state.phase === "memory-copy" && !this.isOff;
    if (state.phase === "post-copy") {
      this.#arrive.resolve({ kind: "unfinished", reason: "blocks are still on their way" });
    }
    if (state.phase === "handing-over" && state.isDenied) {
      this.#leaveOpen(
        `${this.#to} has no record of the migration any more: the guest has ended there, or it has lost power`,
      );
    }
    if (state.phase === "finishing" || state.phase === "completed") void this.#completed();
    if (isNewPhase && (state.phase === "aborting" || state.phase === "aborted")) {
      void this.#resting?.close();
      void this.#aborted(state.reason);
    }
    if (hasEnded(state)) this.#end.resolve();
  }

  async #aborted(reason: string): Promise<void> {
    void this.#deps.replication.migrationFailed(this.#domain.id, this.context.destination);
    // This is called again when the destination has confirmed the abort.
    if (this.#isAborted) return;
    this.#isAborted = true;
    const outcome = await this.#outcomeOfAbort(reason);
    void this.#deps.hooks.run("failed", { ...this.#facts(), reason });
    // Store this first: the caller may ask for a plan next.
    await this.#foretold.failed(this.#driver?.memory.tooBusy?.cpuShareMin);
    // Let the destination remove its half-received guest, so that its hypervisor no longer lists the VM.
    const { state } = this;
    if (this.#mayHaveGuestThere && state.phase === "aborting" && state.link === "up")
      await untilAborted(this.ended, AbortSignal.timeout(TIDYING_MS)).catch(() => undefined);
    this.#settle.resolve(outcome);
  }

  async #outcomeOfAbort(reason: string): Promise<Outcome> {
    if (this.#cancelReason !== undefined) return { kind: "cancelled", reason };
    const refusal = this.#driver?.refusal;
    if (refusal !== undefined) return { kind: "refused", ...refusal };
    if (this.isOff) return { kind: "failed", reason };
    const busy = this.#driver?.memory.tooBusy;
    if (busy !== undefined) return { kind: "too-busy", reason, busy };
    // If the guest has ended, report that rather than the error that followed from it.
    const { domains } = this.#deps;
    const { id, hypervisor } = this.#domain;
    const status = await domains
      .hypervisor(hypervisor)
      .status(id)
      .catch(() => undefined);
    const hasEnded = status !== undefined && !status.isSilent && isOff(status.state);
    return hasEnded ? { kind: "ended", reason: "its guest ended" } : { kind: "failed", reason };
  }

  async #completed(): Promise<void> {
    const { context } = this;
    const report: HopReport = {
      migration: context.migration,
      domain: context.domain.name,
      from: this.#deps.hostName,
      to: this.#to,
      generation: context.generation + 1,
      ...this.figures(),
      ...(this.isOff && { wasOff: true }),
      ...(this.layersSent && { layers: this.layersSent }),
      ...this.#driver!.protection.report(),
      ...this.#foretold.inReport,
    };
    this.#settle.resolve({ kind: "completed", report, whyGuestLost: this.#driver!.whyGuestLost });
    if (this.#isInHistory) return;
    this.#isInHistory = true;
    void this.#deps.hooks.run("post-migrate", this.#facts());
    void this.#foretold.ended(report);
    const { metadata, self, clock } = this.#deps;
    await metadata.history.add(
      {
        migration: context.migration,
        domain: context.domain.id,
        from: self,
        to: context.destination,
        generation: context.generation,
        startedAt: this.#startedAtMs,
        endedAt: clock.wallMs(),
        outcome: "completed",
        figures: JSON.stringify(report),
      },
      { sync: false },
    );
  }
}

/** True once the destination has the VM with all its blocks. */
function hasArrived({ phase }: SourceState): boolean {
  return phase === "finishing" || phase === "completed";
}

/** Opens all files for reading, or none, so that repeated tries leave no descriptors open. */
async function openAll(files: readonly CopyFile[]): Promise<CopyAttachment> {
  const stores: FdBlockStore[] = [];
  try {
    for (const file of files) stores.push(openCopy(file));
    return CopyAttachment.of(stores);
  } catch (error) {
    await Promise.allSettled(stores.map((store) => store.close()));
    throw error;
  }
}
