/**
 * Runs the destination's state machine in the simulation: performs its effects with simulated parts, and reports
 * events to it. Follows the same rules as `source-driver.ts`.
 */
import {
  type DestinationContext,
  type DestinationEffect,
  type DestinationEvent,
  type DestinationState,
  step,
} from "../../protocol/destination.ts";
import type { CopyAtDestination, DestinationMessage, HostId, MigrationId } from "../../protocol/messages.ts";
import { unpacked } from "../../protocol/travelling-state.ts";
import { blockCountOf } from "../../protocol/units.ts";
import { UnflushedBlocks } from "../../storage/blocks/unflushed-blocks.ts";
import { StorageError } from "../../storage/errors.ts";
import { digestsOf } from "./blocks.ts";
import type { Daemon } from "./daemon.ts";
import type { SimBlockStore } from "./disk.ts";
import { destinationPersisted } from "./journal.ts";
import { MachineDriver } from "./machine-driver.ts";
import type { SessionEnd } from "./network.ts";
import { describe, nameOf, type SourceFrame } from "./source-driver.ts";
import {
  createDirtyLogs,
  createPresenceLogs,
  GuestVbds,
  imageOf,
  makeImages,
  openImages,
  storeArrival,
} from "./vbds.ts";

export type DestinationSession = SessionEnd<DestinationMessage, SourceFrame>;
type Effect<Type extends DestinationEffect["type"]> = Extract<DestinationEffect, { type: Type }>;

/**
 * The state of a memory stream that the hypervisor is receiving. `load` is set once the state machine waits for the
 * end of the stream.
 */
type IncomingStream = { attempt: number; isReady: boolean; load: Effect<"load"> | undefined };

export class DestinationDriver {
  readonly daemon: Daemon;
  readonly migration: MigrationId;
  readonly #context: DestinationContext;
  readonly #machine: MachineDriver<DestinationState, DestinationEvent, DestinationEffect>;
  #session: DestinationSession | undefined;
  /**
   * The session on which the state machine's messages are sent. A newer session may begin while a record is being
   * written. The effects that follow this record still belong to the old session, and must not be sent on the new
   * one.
   */
  #speaking: DestinationSession | undefined;
  /** The attempt whose memory stream this session carries; undefined until the source has opened the stream. */
  #memorySession: number | undefined;
  #images: readonly SimBlockStore[] | undefined;
  #unflushed: readonly UnflushedBlocks[] = [];
  #vbds: GuestVbds | undefined;
  #incoming: IncomingStream | undefined;
  readonly #storing = new Set<Promise<unknown>>();

  constructor(
    daemon: Daemon,
    { migration, source, initial }: { migration: MigrationId; source: HostId; initial: DestinationState },
  ) {
    this.daemon = daemon;
    this.migration = migration;
    this.#context = { source, session: daemon.session };
    this.#machine = new MachineDriver(initial, {
      process: daemon.process,
      step: (state, event) => step(state, event, this.#context),
      perform: (effect) => this.#perform(effect),
      changed: (before, event, after) => this.#changed(before, event, after),
      failed: (error) => failure(error),
      broken: (error) => daemon.around.broken(error),
    });
  }

  get state(): DestinationState {
    return this.#machine.state;
  }

  async start(effects: readonly DestinationEffect[]): Promise<void> {
    await this.#machine.begin(effects);
  }

  guestEnded(failure: DestinationEvent): void {
    if (["receiving", "loading", "prepared"].includes(this.state.phase)) this.#machine.post(failure);
  }

  /** Begins a new session with the source, in place of the old one. Messages in flight on the old one are lost. */
  attach(session: DestinationSession): void {
    this.#session?.end();
    this.#session = session;
    this.#memorySession = undefined;
    session.onMessage = (frame) => {
      if (this.#session === session) this.#receive(session, frame);
    };
    session.onLost = () => {
      if (this.#session !== session) return;
      this.#session = undefined;
      this.#machine.post({ type: "peer-lost" }, () => {
        this.#speaking = undefined;
      });
    };
  }

  #receive(session: DestinationSession, frame: SourceFrame): void {
    if (frame.type === "memory-open") {
      const incoming = this.#incoming;
      const taken = this.daemon.host.hypervisor.domain?.incoming?.taken ?? 0;
      // Ignore a memory stream that belongs to an earlier attempt to send the memory. The source has opened it before
      // it heard that this attempt is over.
      if (incoming?.attempt !== frame.attempt) return;
      // A guest that ended while this host was prepared has only cost the link. Now the hypervisor refuses the stream.
      if (incoming.isReady && this.daemon.host.hypervisor.domain === undefined) {
        this.guestEnded({ type: "failed", code: "HYPERVISOR_FAILED", reason: "the guest has ended" });
        return;
      }
      if (!incoming.isReady || frame.offset > taken) {
        this.daemon.around.wrong(`a memory stream at ${frame.offset}, taken were ${taken}`);
      }
      this.#memorySession = frame.attempt;
    } else if (frame.type === "records") {
      this.#takeMemory(frame);
    } else {
      this.daemon.around.log(this.#name, () => `◀ ${describe(frame)}`);
      this.#machine.post({ type: "received", message: frame }, () => {
        this.#speaking = session;
      });
    }
  }

  /** Performs an effect of the state machine. */
  #perform(effect: DestinationEffect): void | Promise<void> {
    const { host, process, around, vbdParts } = this.daemon;
    switch (effect.type) {
      case "send":
        around.log(this.#name, () => `▶ ${describe(effect.message)}`);
        return this.#speaking?.send(effect.message);
      case "examine":
        return this.#later(async () => this.#examine(effect));
      case "open-copies":
        makeImages(host, around.options.sizes);
        if (around.faults.disk.failing() > 0 && process.prng.chance(20)) {
          throw new StorageError({ code: "STORAGE_FULL", operation: "reserve space" });
        }
        this.#images = openImages(vbdParts);
        this.#unflushed = around.options.sizes.map((size) => new UnflushedBlocks(blockCountOf(size)));
        return;
      case "close-copies":
        this.#images = undefined;
        return;
      case "digest":
        return this.#later(async () => ({
          ...effect,
          type: "digests",
          digests: await digestsOf(this.#openImages[effect.vbd]!, effect),
        }));
      case "store-blocks":
        return this.#store(effect);
      case "begin-memory":
        return this.#beginMemory(effect.attempt);
      case "discard-memory":
        this.#incoming = undefined;
        return host.hypervisor.discardIncoming();
      case "load":
        this.#incoming!.load = effect;
        return this.#loadWhenWhole();
      case "make-durable":
        return this.#later(() => this.#makeDurable(effect));
      case "persist":
        return host.journal.commit(process, (state) => {
          const blockCounts = around.options.sizes.map(blockCountOf);
          const peer = this.#context.source;
          return destinationPersisted(state, { self: host.name, peer, blockCounts }, effect.record);
        });
      case "resume-domain":
        return this.#later(() => this.#resume(effect.generation));
      case "report-missing":
        return this.#reportMissing();
      case "flush":
        return this.#later(async () => {
          if (around.faults.flushFails())
            throw new StorageError({ code: "STORAGE_IO", operation: "flush", reason: "EIO" });
          await this.#vbds!.flush();
          return { type: "flushed", counts: this.#vbds!.counts() };
        });
      case "forget":
        return host.journal.forget(process, this.migration);
      case "drop-link":
        around.log(this.#name, () => `drops the link: ${effect.reason}`);
        return this.#speaking?.end();
    }
  }

  /** Whether the source has said that the domain is off. It then has no memory, and must stay off here. */
  get #isOff(): boolean {
    const { state } = this;
    const begun = "begun" in state ? state.begun : "reception" in state ? state.reception?.begun : undefined;
    return begun !== undefined && unpacked(begun.domain).state === "stopped";
  }

  #examine({ generation }: Effect<"examine">): DestinationEvent {
    const { daemon } = this;
    const { host, around } = daemon;
    const { domain, copy } = host.journal.state;
    if (host.ownsDomain || (domain !== undefined && domain.generation > generation)) {
      return { type: "refused", code: "DOMAIN_IS_HERE", reason: "the domain is newer here" };
    }
    const busy = daemon.isBusy(this.migration);
    if (busy !== undefined) return { type: "refused", code: "HOST_IS_BUSY", reason: busy };
    if (copy.kind === "replica") around.replicaOffered(host, copy.generation);
    const copies = around.options.sizes.map((_, vbd): CopyAtDestination => {
      if (imageOf(host, vbd) === undefined || copy.kind === "none") return { kind: "none" };
      return copy.kind === "live" ? { kind: "unknown", reason: "it was the domain's" } : copy;
    });
    return { type: "examined", copies };
  }

  #store({ message }: Effect<"store-blocks">): void {
    const storing = (async (): Promise<DestinationEvent> => {
      if (this.#vbds === undefined) {
        await storeArrival(this.#openImages[message.vbd]!, message, this.#unflushed[message.vbd]!);
      } else await this.#vbds.arrive(message);
      return { type: "blocks-stored", ticket: message.ticket };
    })();
    this.#storing.add(storing);
    this.#later(() => storing.finally(() => this.#storing.delete(storing)));
  }

  /**
   * Writes to disk which blocks are missing. Also creates the log that tracks the guest's writes here from the first
   * one on.
   */
  async #makeDurable(effect: Effect<"make-durable">): Promise<DestinationEvent> {
    const { attempt, generation, log, replicas, written, missing } = effect;
    const { daemon, migration } = this;
    if (this.#isOff && missing.some(({ population }) => population > 0))
      daemon.around.wrong("a domain that is off is handed over before all its blocks have arrived");
    await Promise.allSettled(this.#storing);
    const next = generation + 1;
    const unflushed = this.#unflushed.map((vbd) => vbd.blocks());
    await createPresenceLogs(daemon.vbdParts, { generation: next, migration, missing, unflushed });
    await createDirtyLogs(daemon.vbdParts, next);
    await daemon.host.journal.commit(daemon.process, (state) => {
      const prepared = new Map(state.prepared).set(migration, { generation, log, replicas, written });
      return { ...state, prepared };
    });
    return { type: "durable", attempt };
  }

  async #resume(generation: number): Promise<DestinationEvent | undefined> {
    const { daemon, migration } = this;
    const { host, process, around } = daemon;
    this.#images = undefined;
    this.#vbds ??= await GuestVbds.open(daemon.vbdParts, {
      generation,
      incoming: {
        migration,
        pull: (vbd, runs) => this.#machine.post({ type: "need-blocks", vbd, runs }),
        complete: () => this.#machine.post({ type: "nothing-missing" }),
      },
    });
    if (!process.alive) return undefined;
    daemon.export(this.#vbds);
    if (around.faults.hypervisorRefuses()) throw new Error("the hypervisor refuses to resume");
    // After a loss of power there is no memory to resume. This host owns the domain, which is off until an operator
    // starts it.
    if (host.hypervisor.domain !== undefined) {
      around.resumed(host);
      host.hypervisor.resume();
    }
    this.#incoming = undefined;
    if (this.#vbds.isNothingMissing) this.#machine.post({ type: "nothing-missing" });
    return { type: "domain-resumed" };
  }

  /**
   * Flushes the blocks that have arrived before the guest is frozen. Later blocks are recorded as not flushed
   * instead, so that the frozen guest need not wait for a flush.
   */
  async #flushCopies(): Promise<void> {
    const images = this.#openImages;
    await Promise.all(this.#unflushed.map((vbd, index) => vbd.flush(() => images[index]!.flush())));
  }

  #reportMissing(): void {
    const vbds = this.#vbds!;
    this.#answer({ type: "missing", blocks: vbds.missing() });
    for (const { vbd, runs } of vbds.waitedFor()) this.#answer({ type: "need-blocks", vbd, runs });
  }

  /** Prepares the hypervisor to receive the domain's memory. */
  #beginMemory(attempt: number): void {
    const incoming: IncomingStream = { attempt, isReady: false, load: undefined };
    this.#incoming = incoming;
    this.#later(async () => {
      const { host, process, around } = this.daemon;
      await process.sleep(process.prng.between(0, 20));
      if (this.#incoming !== incoming) return undefined;
      if (around.faults.hypervisorRefuses()) throw new Error("the hypervisor refuses to receive");
      if (!this.#isOff) host.hypervisor.migrateIn(around.options.memory.pages);
      await this.#flushCopies();
      incoming.isReady = true;
      return { type: "memory-ready", attempt };
    });
  }

  /** Gives the hypervisor the records of the memory stream that it does not have yet. */
  #takeMemory({ attempt, offset, records }: Extract<SourceFrame, { type: "records" }>): void {
    const { host } = this.daemon;
    const domain = host.hypervisor.domain?.incoming;
    if (this.#incoming?.attempt !== attempt || this.#memorySession !== attempt) return;
    if (domain === undefined) return;
    for (const [index, record] of records.entries()) {
      if (offset + index < domain.taken) continue;
      if (offset + index > domain.taken) this.daemon.around.wrong("a gap in the memory stream");
      host.hypervisor.take(record);
    }
    this.#answer({ type: "memory-taken", attempt, offset: domain.taken });
    this.#loadWhenWhole();
  }

  #loadWhenWhole(): void {
    const load = this.#incoming?.load;
    if (load !== undefined && this.#isOff) {
      this.#incoming!.load = undefined;
      this.#answer({ type: "loaded", attempt: load.attempt });
      return;
    }
    const domain = this.daemon.host.hypervisor.domain?.incoming;
    if (load === undefined || domain?.taken !== load.memoryBytes) return;
    const { faults, wrong } = this.daemon.around;
    if (!domain.isWhole) wrong("a state to load that does not end with a freeze");
    this.#incoming!.load = undefined;
    this.#answer(
      faults.hypervisorRefuses()
        ? { type: "failed", code: "HYPERVISOR_FAILED", reason: "the state does not load" }
        : { type: "loaded", attempt: load.attempt },
    );
  }

  /** Reports an event to the state machine after a random delay. */
  #answer(event: DestinationEvent): void {
    this.daemon.process.after(this.daemon.around.faults.answerMs(), () => this.#machine.post(event));
  }

  #later(work: () => Promise<DestinationEvent | undefined>): void {
    work().then(
      (event) => {
        if (event !== undefined) this.#answer(event);
      },
      (error: unknown) => {
        if (this.daemon.process.alive) this.#machine.post(failure(error));
      },
    );
  }

  get #openImages(): readonly SimBlockStore[] {
    if (this.#images === undefined) throw new Error("the copies are not open");
    return this.#images;
  }

  #changed(before: DestinationState, event: DestinationEvent, after: DestinationState): void {
    if (before.phase === after.phase) return;
    this.daemon.around.log(this.#name, () => `${before.phase} ── ${nameOf(event)} ──▶ ${after.phase}`);
  }

  get #name(): string {
    return `${this.daemon.host.name} destination ${this.migration}`;
  }
}

function failure(error: unknown): DestinationEvent {
  const code = error instanceof StorageError ? error.code : "DESTINATION_FAILED";
  return { type: "failed", code, reason: String(error) };
}
