/**
 * The migrations into this host. Gives each session to its migration's driver, and continues from the journal after a
 * restart. Only a few VMs are received at a time; other sources wait in `ReceptionDoor`.
 */

import { randomUUID } from "node:crypto";
import { toType } from "../../../../protocol/command-text.ts";
import * as destination from "../../../../protocol/destination.ts";
import { ProtocolError } from "../../../../protocol/errors.ts";
import { PROTOCOL_VERSION } from "../../../../protocol/limits.ts";
import type { DomainDescription, SourceMessage } from "../../../../protocol/messages.ts";
import { isOffState, unpacked, withPause } from "../../../../protocol/travelling-state.ts";
import type { JournalEntry } from "../../../../storage/metadata/journal-records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { refusalOf } from "../../../errors/peer-words.ts";
import type { Log } from "../../../system/log.ts";
import type { Channel } from "../../../transport/network.ts";
import { type CopiesDeps, type ExaminedCopies, examineCopies } from "../../domains/copies/copies.ts";
import { changeChoices } from "../../replicas/choices.ts";
import type { IncomingPoints } from "../../replicas/incoming-points.ts";
import { keepExport, keepTerms } from "../../replicas/terms.ts";
import type { Replication } from "../../replication/replication.ts";
import type { KeepLacks } from "../../replication/stored-lacks.ts";
import { codec } from "../../transfer/codec.ts";
import { MemoryLock } from "../memory-lock.ts";
import { PhaseNews } from "../phase-news.ts";
import { Records } from "../records.ts";
import { Session } from "../session.ts";
import { type DestinationFacts, destinationCommit, knownBefore } from "./destination-commits.ts";
import type { DestinationDeps, Examination, PreparedState } from "./destination-deps.ts";
import { DestinationDriver } from "./destination-driver.ts";
import { DomainReception, type IncomingDomainDeps } from "./incoming-domain.ts";
import { readMemoryOpen } from "./incoming-stream.ts";
import { ReceptionDoor } from "./reception-door.ts";
import { isFrozenElsewhere, isOver, isWorkedOn } from "./reception-stage.ts";

export type IncomingDeps = CopiesDeps &
  IncomingDomainDeps & {
    log: Log;
    limits: { atOnceMax: number };
    /** Returns the migration that is still moving the VM away from this host, if there is one. */
    leaving(domain: string): string | undefined;
    /**
     * Resolves when the VM may run here. After a restart, this host may first have to ask the other hosts whether one
     * of them owns the VM now. Undefined if it did not have to ask.
     */
    thawed(domain: string): Promise<void> | undefined;
    points: Pick<
      IncomingPoints,
      "settle" | "refuseToLose" | "keepIfLost" | "losesNewest" | "setAside" | "precopyUndo"
    >;
    replication: Pick<Replication, "lacking">;
    checkArrival(domain: string, known: { areDisksSound: boolean }): Promise<void>;
  };

/** At most this many sessions may be open without having sent their first message. */
const UNKNOWN_SESSIONS_MAX = 64;
/** A session that sends nothing for this long is ended. */
const FIRST_MESSAGE_TIMEOUT_MS = 10_000;
/**
 * At most this many sources may wait until this host has room for their VM. Each costs a connection and its `begin`
 * message.
 */
const WAITING_MAX = 1024;
/** At most this many ended migrations are kept in memory, to answer a source that asks how its migration ended. */
const RETIRED_MAX = 64;

type Incoming = {
  migration: string;
  generation: number;
  domain: DomainDescription;
  source: string;
  dataBytes: number;
  mayDropPoints?: boolean;
};

export class IncomingMigrations {
  readonly #deps: IncomingDeps;
  readonly #drivers = new Map<string, DestinationDriver>();
  /**
   * The drivers of migrations that this host has just admitted. These migrations already count towards the limit of VMs
   * that are received at once, although their state does not show yet that they have begun.
   */
  readonly #fresh = new Set<DestinationDriver>();
  #unknownSessions = 0;
  readonly #door: ReceptionDoor;
  /** A lock: this host receives the memory of one VM at a time. The VM holds it until it runs here. */
  readonly #memoryLock = new MemoryLock<object>();
  readonly #afterLoading: (() => void)[] = [];

  constructor(deps: IncomingDeps) {
    this.#deps = deps;
    const busy = (): number =>
      this.all().filter((driver) => isWorkedOn(driver.state) || this.#fresh.has(driver)).length;
    this.#door = new ReceptionDoor({ atOnceMax: deps.limits.atOnceMax, busy });
  }

  all(): readonly DestinationDriver[] {
    return [...this.#drivers.values()];
  }

  has(migration: string): boolean {
    return this.#drivers.has(migration);
  }

  /** The id of the VM's migration into this host, unless that is over. */
  idOf(domain: string): string | undefined {
    return [...this.#drivers].find(([, each]) => each.domain.id === domain && !isOver(each.state))?.[0];
  }

  state(domain: string): destination.DestinationState | undefined {
    return this.#drivers.get(this.idOf(domain) ?? "")?.state;
  }

  /** Resolves when this host is not loading the memory of any guest that is frozen at its source. */
  async untilNoneIsLoaded(): Promise<void> {
    while (this.all().some(({ state }) => isFrozenElsewhere(state))) {
      await new Promise<void>((resolve) => this.#afterLoading.push(resolve));
    }
  }

  /** See `Jobs.untilTidied`. */
  async untilTidied(domain: string): Promise<void> {
    for (const each of this.all())
      if (each.domain.id === domain && each.state.phase === "aborted") await each.idle();
  }

  /** Stops this host's incoming migrations of the VM without telling the peers, and closes their files. */
  async forsake(domain: string): Promise<void> {
    for (const [id, driver] of this.#drivers) {
      if (driver.domain.id !== domain) continue;
      this.#drivers.delete(id);
      this.#deps.room.leave(id);
      // After a finished migration the copies are the running VM's files: do not close them here.
      if (isOver(driver.state)) await driver.stop();
      else await driver.release();
      this.#look(driver);
    }
  }

  /** Aborts a migration, as if its source had sent `abort`. */
  async rollBack(migration: string, reason: string): Promise<void> {
    await this.#drivers.get(migration)?.abandon(reason);
  }

  async accept(channel: Channel): Promise<void> {
    if (this.#unknownSessions >= UNKNOWN_SESSIONS_MAX)
      throw new Error("too many incoming migration connections are still waiting for their first message");
    this.#unknownSessions += 1;
    let driver: DestinationDriver | undefined;
    let isLost = false;
    let mayDropPoints = false;
    const isKnown = Promise.withResolvers<void>();
    void isKnown.promise.then(() => {
      this.#unknownSessions -= 1;
    });
    const session: Session<SourceMessage> = new Session<SourceMessage>(
      channel,
      {
        received: async (message) => {
          if (message.type === "drop-points") {
            mayDropPoints = true;
            return;
          }
          if (driver === undefined) {
            // The source has sent its first message, so the time limit for that message ends.
            isKnown.resolve();
            clearTimeout(patience);
            try {
              driver = await this.#driverFor(channel.peer, message, { isLost: () => isLost, mayDropPoints });
            } catch (error) {
              if (!(error instanceof NodeError) || message.type !== "begin") throw error;
              session.send({ type: "refuse", code: error.code, reason: error.message });
              return;
            }
            driver?.attach(session);
          }
          if (driver === undefined) return unknownMigration(session, message);
          await driver.received(session, message);
        },
        lost: () => {
          isLost = true;
          driver?.detached(session);
        },
        misfit: ({ message }) => ({ type: "refuse", code: "PEER_VERSION", reason: message }),
      },
      { decoder: codec.decodeSource() },
    );
    const patience = setTimeout(
      () => session.end(new Error("the source sent no message")),
      FIRST_MESSAGE_TIMEOUT_MS,
    );
    await session.read();
    clearTimeout(patience);
    isKnown.resolve();
  }

  async acceptMemory(channel: Channel): Promise<void> {
    const { migration, attempt, offset, rest } = await readMemoryOpen(channel);
    const driver = this.#drivers.get(migration);
    if (driver === undefined || driver.context.source !== channel.peer) {
      throw new Error(`this host is not receiving a migration ${migration} from ${channel.peer}`);
    }
    await driver.readMemory(attempt, offset, rest);
  }

  async restore(entry: Extract<JournalEntry, { role: "destination" }>): Promise<void> {
    const { record } = entry;
    if (record.phase === "aborted") return this.#deps.metadata.journal.remove(record.migration);
    const { migration, generation, domain } = record;
    const { state: guest } = await this.#deps.domains.hypervisor(domain.hypervisor).status(domain.id);
    // Memory that has not fully arrived is lost: its stream ended with the process that received it. A VM that is off
    // has none to lose.
    const isMemoryLost = guest !== "suspended" && !isOffState(unpacked(domain).state);
    const [state, effects] = destination.restore(record, { isMemoryLost });
    // The journal does not store `dataBytes`. Zero will do: the arrived data already takes its space in the file
    // system.
    const begun = { migration, generation, domain, source: record.source, dataBytes: 0 };
    const driver = this.#driver(begun, state);
    await driver.start(effects);
  }

  /** Returns the driver for a session's first message; undefined if this host does not know the migration. */
  async #driverFor(
    peer: string,
    message: SourceMessage,
    { isLost, mayDropPoints }: { isLost(): boolean; mayDropPoints: boolean },
  ): Promise<DestinationDriver | undefined> {
    if (!("migration" in message)) {
      throw new ProtocolError({
        code: "PROTOCOL_UNEXPECTED_MESSAGE",
        phase: "a new session",
        message: message.type,
      });
    }
    const known = this.#known(peer, message.migration);
    if (known !== undefined) return known;
    if (message.type !== "begin") return this.#fromJournal(peer, message.migration);
    const { hostName } = this.#deps;
    if (message.version !== PROTOCOL_VERSION) {
      const versions = { ours: message.version, theirs: PROTOCOL_VERSION };
      throw new NodeError("PEER_VERSION", { host: hostName, ...versions });
    }
    if (this.#door.queueLength >= WAITING_MAX) {
      throw new NodeError("PEER_REFUSED", {
        host: hostName,
        reason: `${WAITING_MAX} VMs are already waiting to migrate to that host`,
      });
    }
    return this.#door.enter(async () => {
      const { migration, generation, domain, dataBytes } = message;
      // While the source waited for its turn, it may have connected again, and that later session may have been
      // admitted already.
      const begun = this.#known(peer, migration);
      if (begun !== undefined) return begun;
      const busy = this.all().find(({ domain: { id }, state }) => id === domain.id && !isOver(state));
      if (busy !== undefined) await this.#supersede(busy, peer, domain);
      await this.untilTidied(domain.id);
      if (isLost()) throw new Error(`${peer} disconnected while its migration was queued`);
      const incoming = { migration, generation, domain, source: peer, dataBytes, mayDropPoints };
      const driver = this.#driver(incoming, destination.initial);
      this.#fresh.add(driver);
      return driver;
    });
  }

  /** Returns the migration's driver, if it has one. Throws if `peer` is not the source that began it. */
  #known(peer: string, migration: string): DestinationDriver | undefined {
    const known = this.#drivers.get(migration);
    if (known === undefined || known.context.source === peer) return known;
    throw new Error(`${peer} is not the source of ${migration}`);
  }

  /**
   * Loads an ended migration from the journal, because its source asks about it and does not know yet that it has
   * ended.
   */
  async #fromJournal(peer: string, migration: string): Promise<DestinationDriver | undefined> {
    const { journal } = this.#deps.metadata;
    await this.#deps.thawed((await journal.get(migration))?.domain ?? "");
    const entry = await journal.get(migration);
    if (entry?.role !== "destination" || !("source" in entry.record)) return undefined;
    if (entry.record.source !== peer) throw new Error(`${peer} is not the source of ${migration}`);
    if (!this.#drivers.has(migration)) await this.restore(entry);
    return this.#drivers.get(migration);
  }

  /**
   * Ends the source's earlier migration of the same VM, because the source has given it up by beginning a new one. Only
   * the same source may do this.
   */
  async #supersede(busy: DestinationDriver, peer: string, domain: DomainDescription): Promise<void> {
    if (busy.context.source !== peer) {
      // The source passes on only the message, so that has the remedy.
      const [revoke, recover] = [
        toType`sojourn revoke ${busy.context.source}`,
        toType`sojourn recover ${domain.name}`,
      ];
      const migration = `by another host; if that is lost for good, type ${revoke}, and then ${recover} on this host if the VM is still refused`;
      throw new NodeError("MIGRATION_BUSY", { domain: domain.name, migration });
    }
    await busy.abandon("the source began another migration of the VM");
  }

  #driver(incoming: Incoming, initial: destination.DestinationState): DestinationDriver {
    const { migration, source, generation } = incoming;
    const { domain, state } = unpacked(incoming.domain);
    const reception = new DomainReception(this.#deps, { ...incoming, domain, state });
    const deps = this.#deps;
    const over = new AbortController();
    let phase = initial.phase;
    let before: DestinationFacts["before"] | undefined;
    let prepared: PreparedState | undefined;
    let keepLacks: KeepLacks | undefined;
    let isExported = false;
    const records = new Records<destination.DestinationRecord>(deps, async (record) => {
      // Read this host's older metadata only once: a frozen guest waits while the later records are written.
      before ??= await knownBefore(deps, domain.id);
      const facts = { self: deps.self, nowMs: deps.clock.wallMs(), before, prepared };
      const { replicas, ...commit } = destinationCommit(domain.id, record, facts);
      // Keep the replica's label if the replica stays: its files are kept aside, or undo logs lead back to its point.
      const isKept = reception.unprovedReason !== undefined || reception.undo?.keepsPoint === true;
      if (record.phase === "receiving" && isKept) return commit;
      return { ...commit, ...(replicas && { replicas }) };
    });
    // The journal gets the guest's state at the freeze, so that a restart of the daemon finds it there.
    const asFrozen = (record: destination.DestinationRecord): destination.DestinationRecord =>
      "domain" in record ? { ...record, domain: withPause(record.domain, reception.isPaused) } : record;
    const owner = { phase: "owner", migration, source, domain: incoming.domain, generation } as const;
    const placementNews = new PhaseNews(() => deps.changed(domain.id));
    const driver: DestinationDriver = new DestinationDriver(
      migration,
      initial,
      domain,
      { source: incoming.source, session: randomUUID() },
      {
        log: deps.log.child({ migration, domain: domain.id }),
        faults: deps.faults,
        examine: async () => {
          const found = await this.#examineFor(reception, incoming, over.signal);
          if (reception.undo !== undefined) reception.undo.onLost = reception.source.pointsLost;
          return found;
        },
        ...resourcesOf(reception),
        trustedCopies: () => reception.trusted,
        checkLater: (known) => deps.checkArrival(domain.id, known),
        persist: async (record, state) => {
          prepared = state;
          // A migration that was restored as completed is too late: the disks may have been changed since.
          if (record.phase === "synchronised" && initial.phase !== "completed")
            keepLacks ??= deps.replication.lacking.expect({ ...domain, generation: generation + 1 });
          // Believe the export only of a source that has handed the VM over: it lets every member adopt the VM.
          if (record.phase === "synchronised" && isExported)
            await keepExport(deps, { domain: domain.id, generation });
          await records.persist(asFrozen(record));
          if (record.phase === "prepared") records.expect(asFrozen(owner));
          if (record.phase === "synchronised") await reception.forgetMissing();
        },
        keepSchedules: (schedules) =>
          keepTerms(deps, { domain: domain.id, owner: source, generation, schedules }),
        keepChoices: (choices) => changeChoices(deps, { id: domain.id, generation }, () => choices),
        keepPause: (isPaused) => {
          reception.isPaused = isPaused;
        },
        noteExport: () => {
          isExported = true;
        },
        keepLacks: async (lacks) => keepLacks?.(lacks),
        rehearse: () => records.rehearse(owner),
        forget: async () => {
          await Promise.all([keepLacks?.([]), deps.metadata.journal.remove(migration)]);
        },
        prepareMemory: () => reception.prepareMemory(),
        takeMemoryLock: async () => {
          await this.#memoryLock.take(driver);
          await deps.room.beginMemory(migration, deps.domains.hypervisor(domain.hypervisor));
          // If the migration ended while it waited for the memory lock, `#look` passes the lock to the next migration.
          this.#look(driver);
        },
        discardMemory: () => reception.discardMemory(),
        keepMissing: (missing) => reception.keepMissing(missing),
        stage: (loaded, hooks) => reception.stage(loaded, hooks),
        unstage: () => reception.unstage(),
        resume: (copies, _generation, hooks) => reception.resume(copies, hooks),
        changed: (state) => {
          this.#fresh.delete(driver);
          this.#look(driver);
          // Announce only new phases, not every block: each announcement makes listeners look up the VM.
          if (state.phase === phase) return;
          phase = state.phase;
          deps.log.info("phase changed", { migration, domain: domain.id, to: phase });
          placementNews.tell(phase);
          if (isOver(state)) {
            over.abort(new Error("the migration has ended"));
            deps.room.leave(migration);
            this.#retire();
          }
        },
      },
    );
    reception.source = { isUp: () => driver.isConnected, pointsLost: (lost) => driver.pointsLost(lost) };
    this.#drivers.set(migration, driver);
    return driver;
  }

  /**
   * Call this when a migration's state has changed. Other VMs may have waited for that: the next one can now load its
   * memory, or the next source is admitted.
   */
  #look(driver: DestinationDriver): void {
    const { state } = driver;
    const isMemoryHere = state.phase === "post-copy" || isOver(state);
    // A migration also gives up the memory lock while its source is disconnected: that may last long.
    if (isMemoryHere || !isWorkedOn(state) || !this.#drivers.has(driver.migration))
      this.#memoryLock.leave(driver);
    this.#door.look();
    // Wakes all callers of `untilNoneIsLoaded`; each checks its condition again.
    for (const resolve of this.#afterLoading.splice(0)) resolve();
  }

  /** Forgets ended migrations, except the newest `RETIRED_MAX`: their sources may still ask how they ended. */
  #retire(): void {
    const over = [...this.#drivers].filter(([, { state }]) => isOver(state));
    for (const [id] of over.slice(0, Math.max(0, over.length - RETIRED_MAX))) this.#drivers.delete(id);
  }

  /**
   * Examines the copies that are here, and reserves the disk space and memory that the VM needs. Sets older recovery
   * points aside.
   */
  async #examineFor(
    reception: DomainReception,
    incoming: Incoming,
    signal: AbortSignal,
  ): Promise<Examination> {
    const { migration, generation, source, dataBytes } = incoming;
    const { domain, state } = unpacked(incoming.domain);
    const request = { domain, generation, source, bytesNeeded: dataBytes, isOff: isOffState(state) };
    const { points } = this.#deps;
    const losing = { withNewest: false };
    try {
      losing.withNewest = await points.losesNewest(domain);
      if (!incoming.mayDropPoints) await points.refuseToLose(domain, losing);
    } catch (error) {
      return { refused: refusalOf(error) };
    }
    const point = await points.settle(domain.id, losing);
    const found = await this.#examine(request);
    if ("refused" in found) return found;
    reception.unprovedReason = found.unprovedReason;
    this.#deps.room.promise(migration, found.need);
    try {
      if (found.unprovedReason === undefined)
        await points.keepIfLost(domain.id, { owner: source, generation });
      const pointsLost = incoming.mayDropPoints
        ? undefined
        : await points.setAside(domain.id, signal, losing);
      reception.undo = found.unprovedReason === undefined ? await points.precopyUndo(domain) : undefined;
      if (reception.undo !== undefined) reception.undo.mayDropPoint = incoming.mayDropPoints === true;
      return {
        copies: found.copies,
        ...(point && found.unprovedReason === undefined && { point }),
        ...(pointsLost && { pointsLost }),
      };
    } catch (error) {
      this.#deps.room.leave(migration);
      return { refused: refusalOf(error) };
    }
  }

  async #examine(
    request: Omit<Parameters<typeof examineCopies>[1], "hypervisor">,
  ): Promise<ExaminedCopies | Extract<Examination, { refused: unknown }>> {
    try {
      const { id, name } = request.domain;
      const migration = this.#deps.leaving(id);
      // The VM is returning before its migration away from here has finished. That migration's cleanup would end the
      // returned VM.
      if (migration !== undefined) throw new NodeError("MIGRATION_BUSY", { domain: name, migration });
      const hypervisor = this.#deps.domains.hypervisorFor(request.domain);
      return await examineCopies(this.#deps, { ...request, hypervisor });
    } catch (error) {
      return { refused: refusalOf(error) };
    }
  }
}

/**
 * Answers a message about a migration that this host has no record of. This host has promised nothing, so the
 * migration counts as aborted.
 */
function unknownMigration(session: Session<SourceMessage>, message: SourceMessage): void {
  if ("migration" in message) session.send({ type: "aborted", migration: message.migration });
}

/** The disks and the memory of this host that a migration may use. */
function resourcesOf(
  reception: DomainReception,
): Pick<
  DestinationDeps,
  | "openCopies"
  | "closeCopies"
  | "knownDisks"
  | "keptMemory"
  | "spareMemoryBytes"
  | "hasGuestEnded"
  | "whyGuestLost"
> {
  return {
    hasGuestEnded: () => reception.hasGuestEnded(),
    whyGuestLost: () => reception.whyGuestLost,
    openCopies: (_domain, choices) => reception.openCopies(choices),
    closeCopies: (copies) => reception.closeCopies(copies),
    knownDisks: () => reception.knownDisks(),
    keptMemory: reception.keptMemory,
    spareMemoryBytes: () => reception.spareMemoryBytes(),
  };
}
