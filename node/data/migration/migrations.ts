/**
 * All migrations of this host, outgoing and incoming. Begins the outgoing ones when their turn comes, and continues
 * both kinds from the journal after a restart. A VM has at most one migration, besides one that was given up and still
 * has to tell its peer.
 */

import { messageOf, toError } from "../../../protocol/errors.ts";
import { layersOf } from "../../../protocol/layers.ts";
import { MEMORY_PROTOCOL, MIGRATION_PROTOCOL } from "../../../protocol/limits.ts";
import * as source from "../../../protocol/source.ts";
import type { JournalEntry } from "../../../storage/metadata/journal-records.ts";
import type { DomainRecord, WaitingRecord } from "../../../storage/metadata/records.ts";
import type { BandwidthRule, HopReport, MigrateOptions, MigrationSummary } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import { dataBytesOf } from "../../hypervisors/kernel/data-bytes.ts";
import type { CopiesDeps } from "../domains/copies/copies.ts";
import { awaitDisks, hangingDiskOf } from "../domains/disks/answering-disks.ts";
import { readGenerationLog } from "../domains/disks/stored-log.ts";
import { EarlyDials } from "../early-dials.ts";
import { pauseSettingsIn } from "./busy-options.ts";
import type { IncomingDomainDeps } from "./destination/incoming-domain.ts";
import { type IncomingDeps, IncomingMigrations } from "./destination/incoming-migrations.ts";
import { MemoryLock } from "./memory-lock.ts";
import type { MigrationPlace } from "./migration-place.ts";
import { MigrationQueue } from "./migration-queue.ts";
import { Restarting, type RestartingDeps } from "./restarting.ts";
import { LayersFirst, type LayersFirstDeps } from "./source/layers-first.ts";
import { movable } from "./source/movable-domain.ts";
import { checkStayed, reportOf } from "./source/outcome.ts";
import { type OutgoingDeps, outgoingContext, type SharedLocks } from "./source/outgoing-deps.ts";
import { NOT_THAWED, OutgoingMigration } from "./source/outgoing-migration.ts";
import { PreMigrate } from "./source/pre-migrate.ts";
import { type ThawDeps, untilMayRun, wouldThaw } from "./thaw.ts";

export type MigrationsDeps = CopiesDeps &
  IncomingDomainDeps &
  OutgoingDeps &
  LayersFirstDeps &
  RestartingDeps &
  ThawDeps & {
    limits: { atOnceMax: number };
    points: IncomingDeps["points"];
    checkArrival: IncomingDeps["checkArrival"];
    isMember(host: string): Promise<boolean>;
  };

type SentFirst = { hook: PreMigrate; layers: LayersFirst | undefined };

export class Migrations {
  readonly dials: EarlyDials;
  readonly #deps: MigrationsDeps;
  readonly #queue: MigrationQueue;
  readonly #locks: SharedLocks;
  /** The newest outgoing migration of each VM. */
  readonly #outgoing = new Map<string, OutgoingMigration>();
  /** Outgoing migrations that were given up, but still have to tell their destination. */
  readonly #leaving = new Set<OutgoingMigration>();
  /** By VM: a migration that is still sending layers, before its main transfer begins. */
  readonly #sendingLayers = new Map<string, LayersFirst>();
  readonly #incoming: IncomingMigrations;
  readonly #restarting: Restarting;
  /**
   * For each VM that is frozen after a restart: resolves when no other host can have taken it over, so that its guest
   * may run again.
   */
  readonly #thawing = new Map<string, Promise<void>>();
  /** By VM: the id of a migration that goes on when the VM's disks answer. */
  readonly #postponed = new Map<string, string>();
  readonly #restored = Promise.withResolvers<void>();
  #isStopped = false;

  constructor(deps: MigrationsDeps) {
    this.#deps = deps;
    deps.domains.jobs.migrationOf = (domain) =>
      this.outgoing(domain)?.context.migration ?? this.#incoming.idOf(domain) ?? this.#postponed.get(domain);
    deps.domains.jobs.sharingMigrationTo = (domain) => {
      const outgoing = this.outgoing(domain);
      return outgoing?.sharesDisks ? outgoing.context.destination : undefined;
    };
    deps.domains.jobs.untilTidied = (domain) => this.#incoming.untilTidied(domain);
    deps.domains.jobs.cancelMigration = (...cancel) => this.cancel(...cancel);
    deps.domains.jobs.forgetEnded = (domain) => this.#forgetEnded(domain);
    this.dials = new EarlyDials(deps);
    this.#restarting = new Restarting(deps);
    this.#incoming = new IncomingMigrations({
      ...deps,
      leaving: (domain) => this.#allOutgoing(domain).find(({ isLeaving }) => isLeaving)?.context.migration,
      admitSource: (host) => deps.network.admit(host),
      thawed: (domain) => this.#thawing.get(domain),
    });
    this.#queue = new MigrationQueue({
      hostName: deps.hostName,
      log: deps.log,
      waiting: deps.metadata.waiting,
      atOnceMax: deps.limits.atOnceMax,
      begun: () =>
        [...this.#outgoing.values()]
          .filter(({ isUndecided }) => isUndecided)
          .map(({ context: { destination }, isResting }) => ({ destination, isResting })),
      begin: (place) => this.#begin(place),
    });
    this.#locks = {
      memory: new MemoryLock(),
      dials: this.dials,
      untilNoneIsLoaded: () => this.#incoming.untilNoneIsLoaded(),
      changed: () => this.#queue.look(),
    };
  }

  /**
   * Call this before the network starts: a peer that finds no handler for the protocol takes this host for another
   * version.
   */
  async serve(): Promise<void> {
    const { network } = this.#deps;
    const { promise } = this.#restored;
    await network.handle(MIGRATION_PROTOCOL, (channel, connection) => {
      connection.sendSteadily();
      return promise.then(() => this.#incoming.accept(channel));
    });
    await network.handle(MEMORY_PROTOCOL, (channel, connection) => {
      connection.sendSteadily();
      return promise.then(() => this.#incoming.acceptMemory(channel));
    });
  }

  /** Continues the migrations in the journal. Peers that connected earlier are answered after that. */
  async start(): Promise<void> {
    await this.#deps.faults.point("restoring");
    await this.#restore();
    this.#restored.resolve();
    await this.#restoreQueue();
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    this.#queue.stop();
    for (const layers of this.#sendingLayers.values()) layers.stop();
    const all = [...this.#outgoing.values(), ...this.#leaving, ...this.#incoming.all()];
    await Promise.all(all.map((migration) => migration.stop()));
  }

  // The next methods are for outgoing migrations.

  /**
   * Moves the VM to another host. Resolves when that host has all blocks and no longer needs this one. Throws
   * MIGRATION_… with the host where the VM is. `first` puts the migration before all others that wait.
   */
  async migrate(
    known: DomainRecord,
    to: { host: string; name: string },
    { onProgress, first = false, ...options }: MigrateOptions & { first?: boolean; onProgress(): void },
  ): Promise<HopReport> {
    const { domains, self, hostName } = this.#deps;
    const { id, name } = known;
    if (to.host === self) throw new NodeError("MIGRATION_TO_SELF", { domain: name, host: hostName });
    const record = await domains.promptly(known, () => this.#movable(id));
    const migration = this.#sendingLayers.get(id)?.place.record.migration;
    if (migration !== undefined) throw new NodeError("MIGRATION_BUSY", { domain: name, migration });
    this.#restarting.end(record);
    const place = await this.#queue.enter(record, to, { first, options });
    this.#noteIfItFails(place);
    const stopListening = place.onProgress(onProgress);
    if (this.#queue.placeOf(id) !== undefined) onProgress();
    try {
      return await place.result;
    } finally {
      stopListening();
    }
  }

  /**
   * Cancels the VM's migration. Resolves when it is certain that the VM stays here: with the migration's id, or
   * undefined if there was none. Throws MIGRATION_TOO_LATE or MIGRATION_UNDECIDED after the handover.
   */
  async cancel(domain: string, reason: string): Promise<string | undefined> {
    const outgoing = this.outgoing(domain);
    if (outgoing !== undefined) {
      checkStayed(await outgoing.cancel(reason), outgoing.names);
      return outgoing.context.migration;
    }
    const restarting = this.#restarting.cancel(domain, reason);
    if (restarting !== undefined) return restarting;
    const host = this.#deps.hostName;
    return this.#queue.takeOff(domain, ({ names }) => {
      return new NodeError("MIGRATION_CANCELLED", { domain: names.domain, host, reason });
    });
  }

  /** Limits the rate of the VM's migration, also of one that waits. Returns its id; undefined if there is none. */
  async limitBandwidth(domain: string, rules: readonly BandwidthRule[]): Promise<string | undefined> {
    const outgoing = this.outgoing(domain);
    this.#sendingLayers.get(domain)?.limitBandwidth(rules);
    if (outgoing === undefined) return this.#queue.limitBandwidth(domain, rules);
    outgoing.limitBandwidth(rules);
    return outgoing.context.migration;
  }

  outgoing(domain: string): OutgoingMigration | undefined {
    const outgoing = this.#outgoing.get(domain);
    return outgoing?.isUndecided === true ? outgoing : undefined;
  }

  /** Returns the summary of the VM's outgoing migration; undefined if it neither migrates nor waits for its turn. */
  summary(domain: string): MigrationSummary | undefined {
    const outgoing = this.outgoing(domain);
    if (outgoing !== undefined) return outgoing.summary() ?? this.#sendingLayers.get(domain)?.summary();
    return (
      this.#sendingLayers.get(domain)?.summary() ??
      this.#queue.summary(domain) ??
      this.#restarting.summary(domain)
    );
  }

  /** VMs that are leaving this host or wait for their turn to leave. */
  get moving(): readonly string[] {
    const begun = [...this.#outgoing.keys()].filter((domain) => this.outgoing(domain) !== undefined);
    return [...new Set([...begun, ...this.#sendingLayers.keys(), ...this.#queue.domains])];
  }

  incoming(domain: string): ReturnType<IncomingMigrations["state"]> {
    return this.#incoming.state(domain);
  }

  /**
   * Call this whenever a VM has ended or changed its owner: takes its waiting migration off the queue if it can no
   * longer begin.
   */
  async recheck(domain: string): Promise<void> {
    const waiting = this.#queue.placeOf(domain) ?? this.#sendingLayers.get(domain);
    const obstacle = waiting && (await this.#obstacle(waiting.place));
    if (obstacle !== undefined) await this.#queue.takeOff(domain, () => obstacle);
  }

  // The next methods are for `recover`, which decides on which host the VM goes on, and then changes the journal.

  /** Stops this host's migrations of the VM without telling the peers, and closes their files. */
  async forsake(domain: string): Promise<void> {
    for (const migration of this.#allOutgoing(domain)) {
      await migration.stop();
      this.#left(migration);
    }
    await this.#incoming.forsake(domain);
  }

  /** See `Jobs.forgetEnded`. Such a host can never confirm the end, so its record would stay in the journal for ever. */
  async #forgetEnded(domain: string): Promise<string | undefined> {
    const { metadata, isMember, nameOf } = this.#deps;
    let waitsFor: string | undefined;
    for (const entry of await metadata.journal.list()) {
      const peer = entry.domain === domain ? peerOfEnded(entry) : undefined;
      if (peer === undefined) continue;
      if (await isMember(peer)) waitsFor = await nameOf(peer);
      else await this.#forget(domain, entry.record.migration);
    }
    return waitsFor;
  }

  async #forget(domain: string, migration: string): Promise<void> {
    const outgoing = this.#allOutgoing(domain).find(({ context }) => context.migration === migration);
    await outgoing?.stop();
    if (outgoing !== undefined) this.#left(outgoing);
    await this.#deps.metadata.journal.remove(migration);
  }

  /** Continues the VM's migrations from the journal, except those that are running already. */
  async takeUp(domain: string): Promise<void> {
    for (const entry of await this.#deps.metadata.journal.list()) {
      if (entry.domain !== domain) continue;
      const { migration } = entry.record;
      const isOutgoing = this.#allOutgoing(domain).some(({ context }) => context.migration === migration);
      if (isOutgoing || this.#incoming.has(migration)) continue;
      if (entry.role === "source") await this.#restoreSource(entry.domain, entry.record);
      else await this.#incoming.restore(entry);
    }
  }

  /** Aborts an incoming migration, as if its source had sent `abort`. */
  rollBack(migration: string, reason: string): Promise<void> {
    return this.#incoming.rollBack(migration, reason);
  }

  #noteIfItFails(place: MigrationPlace): void {
    place.result.catch((error: unknown) => noteFailure(this.#deps, place.record, error));
  }

  #allOutgoing(domain: string): OutgoingMigration[] {
    const all = [...this.#leaving, ...this.#outgoing.values()];
    return all.filter(({ context }) => context.domain.id === domain);
  }

  /**
   * Returns why a VM that was handed over does not run or does not get its missing blocks; undefined if there is no
   * problem.
   */
  problemOf(domain: string): string | undefined {
    const incoming = this.incoming(domain);
    const ours = incoming?.phase === "resuming" ? incoming.problem : undefined;
    return ours ?? this.outgoing(domain)?.problem;
  }

  #left(outgoing: OutgoingMigration): void {
    const { domain } = outgoing.context;
    this.#leaving.delete(outgoing);
    this.#locks.memory.leave(outgoing);
    if (this.#outgoing.get(domain.id) === outgoing) this.#outgoing.delete(domain.id);
    this.#queue.look();
  }

  /** As `movable`, for a VM that this host must own. Also throws MIGRATION_BUSY, DOMAIN_ELSEWHERE. */
  async #movable(id: string): Promise<DomainRecord> {
    const record = await this.#deps.domains.mine(id);
    this.#deps.domains.jobs.refuse(record, "migration");
    return movable(this.#deps, record);
  }

  /** Returns why a waiting migration can no longer begin, or undefined if it can. */
  async #obstacle({ record: waiting, names }: MigrationPlace): Promise<Error | undefined> {
    const { domain, generation } = waiting;
    const { domains, hostName: host } = this.#deps;
    const failed = (reason: string, facts = {}): Error =>
      new NodeError("MIGRATION_FAILED", { domain: names.domain, host, reason, ...facts });
    try {
      const record = await domains.mine(domain);
      if (record.generation !== generation)
        return failed("`recover` was run on the VM while its migration was queued");
      const { state, isSilent } = await domains.hypervisor(record.hypervisor).status(domain);
      if (!isOff(state) || isSilent || waiting.wasOff) return undefined;
      return failed("the VM stopped while its migration was queued", { isOff: true });
    } catch (error) {
      return toError(error);
    }
  }

  /** Begins the migration whose turn has come. Throws the error for its caller if it cannot begin. */
  async #begin(place: MigrationPlace): Promise<void> {
    const hook = new PreMigrate(this.#deps, place);
    try {
      await this.#deps.network.refuse(place.record.destination);
      await this.#start(place, { hook, layers: await this.#sendLayers(place, hook) });
    } catch (error) {
      hook.failed(error);
      throw error;
    }
  }

  /** Starts the migration's state machine. */
  async #start(place: MigrationPlace, sent: SentFirst): Promise<void> {
    const { domains, freezer, hostName: host } = this.#deps;
    const { domain } = place.record;
    const depart = async (): Promise<OutgoingMigration> => {
      const obstacle = await this.#obstacle(place);
      if (obstacle !== undefined) throw obstacle;
      return this.#depart(place, await this.#movable(domain), sent);
    };
    const outgoing = await domains.jobs.run({ id: domain, name: place.names.domain }, "switch", async () => {
      if (await freezer.isThawedSoon(domain)) return depart();
      throw new NodeError("MIGRATION_FAILED", { domain: place.names.domain, host, reason: NOT_THAWED });
    });
    const stopListening = outgoing.onProgress(() => place.tell());
    void outgoing.settled.then((outcome) => {
      stopListening();
      if (outcome.kind === "too-busy" && outcome.busy.restarts)
        place.settle(() => this.#restarting.run(place, outgoing, outcome.reason));
      else place.settle(() => reportOf(outcome, outgoing.names));
    });
  }

  /** Sends the layers that the destination lacks. Returns undefined for a VM without layers. */
  async #sendLayers(place: MigrationPlace, hook: PreMigrate): Promise<LayersFirst | undefined> {
    const { domains, metadata } = this.#deps;
    const { domain } = place.record;
    if (layersOf((await metadata.domains.get(domain)) ?? { config: "" }).length === 0) return undefined;
    const layers = new LayersFirst(this.#deps, place);
    this.#sendingLayers.set(domain, layers);
    try {
      const obstacle = await this.#obstacle(place);
      if (obstacle !== undefined) throw obstacle;
      await awaitDisks(this.#deps, domain);
      const record = await domains.exclusive(domain, () => this.#movable(domain));
      await hook.ask();
      await layers.send(record, () => this.#queue.look());
      return layers;
    } finally {
      this.#sendingLayers.delete(domain);
    }
  }

  async #depart(
    place: MigrationPlace,
    domain: DomainRecord,
    { hook, layers }: SentFirst,
  ): Promise<OutgoingMigration> {
    const { domains, metadata, self } = this.#deps;
    const { migration, destination } = place.record;
    const { dropPoints, ...options } = place.record.options;
    // Store the state before departure: a host that recovers the VM after a crash must know whether it ran.
    if ((await metadata.domains.get(domain.id))?.state !== domain.state)
      await metadata.journal.commit({ domain });
    const replicas = await metadata.replicas.list(domain.id);
    const context = outgoingContext(domain, {
      migration,
      destination,
      dataBytes: await dataBytesOf(await domains.vbds.filesOf(domain)),
      log: await readGenerationLog(metadata, domain),
      replicas: replicas
        .filter(({ host, generation, state }) => host !== self && generation > 0 && state !== "unknown")
        .map(({ host, generation }) => ({ host, generation })),
      limits: { ...this.#deps.limits, ...options },
    });
    const [state, effects] = source.start(context);
    // The migration may have been cancelled during the awaits above.
    if (place.offWith !== undefined) throw place.offWith;
    const outgoing = new OutgoingMigration(
      this.#deps,
      { domain, context, to: place.names.to, locks: this.#locks },
      state,
    );
    outgoing.mayDropPoints = dropPoints === 1;
    outgoing.layersSent = layers?.report;
    outgoing.pause = pauseSettingsIn(options);
    if (place.record.bandwidth !== undefined) outgoing.limitBandwidth(place.record.bandwidth);
    this.#outgoing.set(domain.id, outgoing);
    void outgoing.ended.then(() => this.#left(outgoing));
    try {
      await outgoing.start(effects, hook);
    } catch (error) {
      // Stop the migration properly: a caller of `cancel` may already wait for its outcome.
      await outgoing.stop();
      this.#left(outgoing);
      throw error;
    }
    return outgoing;
  }

  // Continues the migrations that the journal lists after a restart.

  async #restore(): Promise<void> {
    for (const entry of await this.#deps.metadata.journal.list()) {
      const { domain, record } = entry;
      const hangs = (await hangingDiskOf(this.#deps, domain, { reads: true })) !== undefined;
      const goOn = (work: Promise<void>): Promise<void> =>
        work.catch((error: unknown) =>
          this.#deps.log.error("a migration could not be continued after the restart", {
            migration: record.migration,
            reason: messageOf(error),
          }),
        );
      if (hangs) this.#thawing.set(domain, goOn(this.#restoreLater(domain, record.migration)));
      else await goOn(this.#restoreEntry(entry));
    }
  }

  async #restoreEntry(entry: JournalEntry): Promise<void> {
    if (await wouldThaw(entry, this.#deps)) this.#thaw(entry.domain);
    else if (entry.role === "source") await this.#restoreSource(entry.domain, entry.record);
    else await this.#incoming.restore(entry);
  }

  async #restoreLater(domain: string, migration: string): Promise<void> {
    this.#postponed.set(domain, migration);
    try {
      await hangingDiskOf(this.#deps, domain, { reads: true, patience: Infinity });
      // `recover` may have ended the migration meanwhile.
      const entry = this.#isStopped ? undefined : await this.#deps.metadata.journal.get(migration);
      if (entry === undefined) return;
      if (await wouldThaw(entry, this.#deps)) await untilMayRun(domain, this.#deps);
      await this.takeUp(domain);
    } finally {
      this.#postponed.delete(domain);
    }
  }

  #thaw(domain: string): void {
    const thawed = untilMayRun(domain, this.#deps).then(() => this.takeUp(domain));
    this.#thawing.set(
      domain,
      thawed.catch((error: unknown) =>
        this.#deps.log.error("a frozen guest could not be resumed", { domain, error }),
      ),
    );
  }

  async #restoreSource(domainId: string, record: source.SourceRecord): Promise<void> {
    const { metadata, self } = this.#deps;
    const domain = await metadata.domains.get(domainId);
    if (domain === undefined) return;
    const { generation, destination: destinationHost } = record;
    const context = outgoingContext(
      { ...domain, generation },
      {
        migration: record.migration,
        destination: destinationHost,
        dataBytes: 0,
        log: await readGenerationLog(metadata, { ...domain, generation }),
        replicas: [],
        limits: this.#deps.limits,
      },
    );
    const isOwner = domain.owner === self && domain.generation === generation;
    const [state, effects] = source.restore(record, { isOwner });
    const to = await this.#deps.nameOf(destinationHost);
    if (record.phase === "begun" && isOwner && state.phase === "aborting") {
      const facts = { domain: domain.name, host: this.#deps.hostName, reason: state.reason };
      void noteFailure(
        this.#deps,
        { ...record, domain: domain.id },
        new NodeError("MIGRATION_FAILED", facts),
      );
    }
    const outgoing = new OutgoingMigration(this.#deps, { domain, context, to, locks: this.#locks }, state);
    if (domain.owner === self) this.#leaving.add(outgoing);
    else this.#outgoing.set(domain.id, outgoing);
    void outgoing.ended.then(() => this.#left(outgoing));
    await outgoing.restore(effects);
  }

  async #restoreQueue(): Promise<void> {
    const { metadata, nameOf } = this.#deps;
    for (const record of await metadata.waiting.list()) {
      const domain = (await metadata.domains.get(record.domain))?.name ?? record.domain;
      const names = { domain, to: await nameOf(record.destination) };
      // Another host may have adopted the VM while this one was down: the migration waits until that is ruled out.
      this.#queue.restore(record, names, untilMayRun(record.domain, this.#deps));
      const restored = this.#queue.placeOf(record.domain);
      if (restored !== undefined) this.#noteIfItFails(restored.place);
      await this.recheck(record.domain);
    }
  }
}

/** Stores why a migration failed. Never rejects: if the file system is full, that must not be a further failure. */
async function noteFailure(
  { metadata, clock, log }: Pick<OutgoingDeps, "metadata" | "clock" | "log">,
  { domain, migration, generation, destination }: Omit<WaitingRecord, "order" | "options">,
  error: unknown,
): Promise<void> {
  const { code, message, remedy, exitCode } = nodeErrorOf(error);
  // Store only final failures. With another exit code than 1, the VM may already be at its destination, and the
  // migration goes on. MIGRATION_WAITS means that the migration is still in the queue, and begins after the restart.
  if (exitCode !== 1 || code === "MIGRATION_WAITS") return;
  const told = { code, message, ...(remedy !== undefined && { remedy }) };
  const record = { domain, migration, generation, to: destination, endedAt: clock.wallMs(), ...told };
  await metadata.failures.add(record, { sync: false }).catch((cause: unknown) => {
    log.warn("the reason for a failed migration could not be saved", {
      migration,
      domain,
      reason: messageOf(cause),
    });
  });
}

/** Returns the other host of a migration that has ended here, and is only kept until that host confirms the end. */
function peerOfEnded({ role, record }: JournalEntry): string | undefined {
  if (role === "destination") return record.phase === "synchronised" ? record.source : undefined;
  return record.phase === "aborted" || record.phase === "completed" ? record.destination : undefined;
}
