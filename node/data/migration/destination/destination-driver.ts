/**
 * Runs the destination's side of one migration. It performs the effects of `protocol/destination.ts` and answers with
 * events; `protocol/` makes every decision. `#perform` lists the effects. The blocks that arrive are in
 * `block-reception.ts`, and the VM's memory in `memory-reception.ts`.
 *
 * The source opens each connection (a session). `attach` gives a new session to the driver in place of the older one.
 */

import type {
  DestinationContext,
  DestinationEffect,
  DestinationEvent,
  DestinationRecord,
  DestinationState,
} from "../../../../protocol/destination.ts";
import { step } from "../../../../protocol/destination.ts";
import { toError } from "../../../../protocol/errors.ts";
import type {
  DomainDescription,
  MigrationId,
  Point,
  PointsLost,
  SourceMessage,
} from "../../../../protocol/messages.ts";
import type { Generation } from "../../../../protocol/units.ts";
import { isDiskFull, spaceLimitOf } from "../../../../storage/errors.ts";
import { refusalOf } from "../../../errors/peer-words.ts";
import { whyNoSpace } from "../../../system/space-limit.ts";
import { presentAbilities } from "../../transfer/packing/packer.ts";
import { MachineDriver } from "../machine-driver.ts";
import { banksFor } from "../page-cache.ts";
import { RecordRefused } from "../records.ts";
import { reasonOf, type Session } from "../session.ts";
import { BlockReception, pullsOf } from "./block-reception.ts";
import { CopyScan } from "./copy-scan.ts";
import type { DestinationDeps, DestinationRun, PreparedState, ResumeHooks } from "./destination-deps.ts";
import { MEMORY_LOST } from "./incoming-stream.ts";
import { KeptPages } from "./kept-pages.ts";
import { MemoryReception } from "./memory-reception.ts";
import { OfferReception } from "./offer-reception.ts";
import { hasEnded, isOver } from "./reception-stage.ts";
import { Staging } from "./staging.ts";

/**
 * Before the handover, the driver already prepares the VM's start ("staging"). If the state machine asks for one of
 * these effects, the handover does not come for now. The driver then undoes the preparation first.
 */
const UNSTAGING = new Set<DestinationEffect["type"]>([
  "begin-memory",
  "discard-memory",
  "close-copies",
  "store-blocks",
  "make-durable",
]);

const RESUME_RETRY_MS = 2_000;
const LAST_WORD_MS = 1_000;

export class DestinationDriver {
  readonly migration: MigrationId;
  readonly context: DestinationContext;
  readonly domain: DomainDescription;
  readonly #deps: DestinationDeps;
  readonly #machine: MachineDriver<DestinationState, DestinationEvent, DestinationEffect>;
  readonly #blocks: BlockReception;
  readonly #memory: MemoryReception;
  readonly #offers: OfferReception;
  readonly #keptPages: KeptPages;
  readonly #scan: CopyScan;
  readonly #staging: Staging;
  #session: Session<SourceMessage> | undefined;
  /**
   * The session of the last message that the state machine has taken. Its answers go there: a newer session may begin
   * while a record is being written, and must not get the answer that follows the record.
   */
  #answering: Session<SourceMessage> | undefined;
  readonly #sessionOf = new WeakMap<DestinationEvent, Session<SourceMessage>>();
  #prepared: PreparedState | undefined;
  /** The recovery point that this host's copy matched exactly when it was examined; undefined if none did. */
  #point: Point | undefined;
  #pointsLost: PointsLost | undefined;
  #retry: NodeJS.Timeout | undefined;
  /** Whether the driver has let the VM run here, or is trying to. */
  #attempt: "none" | "running" | "done" = "none";
  #stopped = false;

  constructor(
    migration: MigrationId,
    initial: DestinationState,
    domain: DomainDescription,
    context: DestinationContext,
    deps: DestinationDeps,
  ) {
    this.migration = migration;
    this.context = context;
    this.domain = domain;
    this.#deps = deps;
    this.#scan = new CopyScan(deps.log, (message) => this.#session?.send(message));
    this.#staging = new Staging({
      stage: (loaded) => deps.stage(loaded, this.#resumeHooks()),
      unstage: () => deps.unstage(),
      log: deps.log,
    });
    this.#machine = new MachineDriver(initial, {
      step: (state, event) => {
        this.#answering = this.#sessionOf.get(event) ?? this.#answering;
        return step(state, event, context);
      },
      perform: (effect) => this.#perform(effect),
      changed: (state) => {
        if (hasEnded(state)) this.#blocks.lookAgain();
        if (isOver(state)) void this.#closeKnown();
        this.#deps.changed(state);
      },
      failed: (error, state) => this.#failed(error, state),
      workFailed: (error) => this.#failure(error),
    });
    const run: DestinationRun = {
      domain,
      deps,
      machine: this.#machine,
      failBeforeHandover: (error) => this.#failBeforeHandover(error),
    };
    this.#blocks = new BlockReception(run);
    this.#keptPages = new KeptPages(
      () => deps.keptMemory.file(),
      (message) => this.#session?.send(message),
    );
    this.#memory = new MemoryReception(run, this.#keptPages, (message) => this.#session?.send(message));
    const sizesBytes = domain.vbds.map(({ sizeBytes }) => sizeBytes);
    this.#offers = new OfferReception(() => deps.knownDisks(), sizesBytes);
  }

  get state(): DestinationState {
    return this.#machine.state;
  }

  get isConnected(): boolean {
    return this.#session !== undefined;
  }

  async start(effects: readonly DestinationEffect[]): Promise<void> {
    await this.#machine.begin(effects);
    this.#deps.changed(this.state);
  }

  /** Makes `session` the source's session and ends the older one with all that it had in flight. */
  attach(session: Session<SourceMessage>): void {
    this.#session?.end(new Error("the source has reconnected"));
    this.#offers.forget();
    session.setVbds(this.domain.vbds.map(({ sizeBytes }) => sizeBytes));
    this.#session = session;
    const freeBytes = this.#deps.spareMemoryBytes();
    const banks = banksFor(this.domain.memoryBytes, freeBytes);
    // Send this before any other message: it tells the source which optional features it may use from now on, such as
    // compression.
    session.send({ type: "abilities", names: [...presentAbilities(freeBytes), `page-banks-${banks}`] });
    if (!hasEnded(this.state)) session.allowLongWindow();
  }

  detached(session: Session<SourceMessage>): void {
    if (this.#session !== session) return;
    this.#session = undefined;
    this.#offers.forget();
    this.#machine.post({ type: "peer-lost" });
  }

  /** Handles one message of the source. Resolves when there is room for the next one. */
  async received(session: Session<SourceMessage>, message: SourceMessage): Promise<void> {
    if (this.#session !== session) return;
    if (message.type === "schedules" || message.type === "choices") {
      // Store the schedules only if this host has accepted the migration.
      if (isOver(this.state) || this.state.phase === "examining") return;
      if (message.type === "choices") return this.#deps.keepChoices?.(message.choices);
      return this.#deps.keepSchedules?.(message.schedules);
    }
    if (message.type === "guest-state")
      return this.state.phase === "receiving" ? this.#deps.keepPause?.(message.isPaused) : undefined;
    if (message.type === "memory-keys") return this.#deps.keptMemory.takeKeys(message.keys);
    if (message.type === "exported") return this.#deps.noteExport?.();
    if (message.type === "lacks") return this.#deps.keepLacks?.(message.lacks);
    if (message.type === "offer" || message.type === "ask-tags") {
      // Do not answer after the migration has ended: that would open files that are never closed.
      if (isOver(this.state)) return;
      return message.type === "offer" ? this.#offered(session, message) : this.#keptPages.tell(message.key);
    }
    if (message.type === "handover" && this.#mayHaveLostGuest()) {
      if (await this.#deps.hasGuestEnded()) this.#machine.post({ type: "guest-ended" });
      if (this.#session !== session) return;
    }
    this.#take(session, message.type === "blocks" ? this.#offers.completed(message) : message);
    // A migration that has ended stores no more blocks, and must read on to the source's `abort`.
    await this.#blocks.room(() => this.#session === session && !hasEnded(this.state));
  }

  /**
   * Whether to ask the hypervisor for the guest before a handover. Asking lengthens the pause, so it needs a sign that the
   * guest has ended, or a handover that is late already.
   */
  #mayHaveLostGuest(): boolean {
    const { state } = this;
    return state.phase === "prepared" && (this.#memory.isLost || state.reception?.link !== "up");
  }

  #take(session: Session<SourceMessage>, message: SourceMessage): void {
    if (message.type === "blocks") this.#blocks.expect(message);
    const event = { type: "received", message } as const;
    this.#sessionOf.set(event, session);
    this.#machine.post(event);
  }

  /**
   * Handles an offer, in which the source names blocks by their digests: looks for these blocks on this host's disks,
   * and asks the source for the others. Does not wait for the result, because other messages may come meanwhile.
   */
  #offered(session: Session<SourceMessage>, offer: Extract<SourceMessage, { type: "offer" }>): void {
    this.#offers.offered(offer).then(
      (answer) => {
        if (this.#session !== session || answer === undefined) return;
        if (answer.type === "blocks") this.#take(session, answer);
        else session.send(answer);
      },
      (error: unknown) => session.end(toError(error)),
    );
  }

  /** Reads the source's memory stream. Resolves when the channel has ended. */
  async readMemory(attempt: number, offset: number, frames: AsyncIterable<Uint8Array>): Promise<void> {
    await this.#memory.read(attempt, offset, frames);
  }

  /** Tells the source of a point that the migration overwrites, unless older ones were named already. */
  pointsLost(lost: PointsLost): void {
    this.#pointsLost ??= lost;
    this.#session?.send({ type: "points-lost", ...this.#pointsLost });
  }

  /** Aborts the migration, as if the source had sent `abort`. Resolves when the cleanup is done. */
  async abandon(reason: string): Promise<void> {
    const { migration } = this;
    this.#session?.end(new Error(reason));
    this.#machine.post({ type: "received", message: { type: "abort", migration, reason } });
    await this.idle();
  }

  /** Resolves when the effects of the present state have been performed. */
  idle(): Promise<void> {
    return this.#machine.idle();
  }

  async stop(): Promise<void> {
    this.#stopped = true;
    this.#scan.stop();
    clearTimeout(this.#retry);
    this.#session?.end(new Error("the daemon is stopping"));
    await this.#machine.stop();
    await this.#closeKnown();
    await this.#staging.takeBack();
  }

  /** Closes the files in which this host looks up offered blocks and kept memory pages, and drops the keys. */
  async #closeKnown(): Promise<void> {
    this.#keptPages.close();
    this.#deps.keptMemory.takeKeys([]);
    await this.#offers.close();
  }

  /** Stops the driver and closes the copies. Used by `recover`, which ends a migration without its state machine. */
  async release(): Promise<void> {
    await this.stop();
    await this.#blocks.release();
  }

  async #perform(effect: DestinationEffect): Promise<void> {
    const deps = this.#deps;
    const blocks = this.#blocks;
    const machine = this.#machine;
    const memory = this.#memory;
    if (this.#staging.isBegun && UNSTAGING.has(effect.type)) await this.#staging.takeBack();
    switch (effect.type) {
      case "send":
        return this.#send(effect);
      case "examine":
        return machine.later(async () => {
          const found = await deps.examine(effect.domain, effect.generation);
          if ("refused" in found) return { type: "refused", ...found.refused };
          this.#point = found.point;
          this.#pointsLost ??= found.pointsLost;
          return { type: "examined", copies: found.copies };
        });
      case "open-copies":
        blocks.copies = await deps.openCopies(this.domain, effect.choices);
        return this.#scan.begin(deps.trustedCopies?.() ?? []);
      case "close-copies":
        this.#scan.stop();
        return deps.closeCopies(await blocks.takeCopies());
      case "digest":
        return blocks.digest(effect);
      case "store-blocks":
        return blocks.store(effect, { isLast: memory.isBegun });
      case "begin-memory":
        this.#scan.stop();
        return memory.begin(effect.attempt, async () => blocks.copies?.flush());
      case "discard-memory":
        return memory.discard();
      case "load":
        return memory.load(effect);
      case "make-durable":
        return this.#makeDurable(effect);
      case "persist":
        return this.#persist(effect.record);
      case "resume-domain":
        return this.#resume(effect.generation);
      case "report-missing": {
        const copies = blocks.open();
        machine.post({ type: "missing", blocks: copies.missing() });
        for (const waiting of copies.waitedFor()) machine.post({ type: "need-blocks", ...waiting });
        return;
      }
      case "flush":
        return machine.later(async () => {
          await blocks.open().flush();
          return { type: "flushed", counts: blocks.open().counts() };
        });
      case "forget":
        return deps.forget();
      case "drop-link":
        return this.#answering?.end(new Error(effect.reason));
    }
  }

  async #send({ message }: Extract<DestinationEffect, { type: "send" }>): Promise<void> {
    const session = this.#answering === this.#session ? this.#session : undefined;
    if (message.type === "pull") {
      for (const runs of pullsOf(message.runs)) session?.send({ ...message, runs });
      return;
    }
    // The loaded memory is lost, but the source still has it: do not tell the source that we are prepared.
    if (message.type === "prepared" && this.#memory.isLost) throw new Error(MEMORY_LOST);
    if (message.type === "accept" && this.#point) session?.send({ type: "copy-point", ...this.#point });
    if (message.type === "accept" && this.#pointsLost)
      session?.send({ type: "points-lost", ...this.#pointsLost });
    if (message.type === "memory-ready") this.#scan.repeat();
    const reason = message.type === "synchronised" ? this.#deps.whyGuestLost() : undefined;
    if (reason !== undefined) session?.send({ type: "guest-lost", reason });
    session?.send(message);
    // The next effect drops the link, so give the source time to read this message.
    if (message.type === "held-up") await session?.part(LAST_WORD_MS);
    if (message.type === "prepared") await this.#deps.faults.point("destination-prepared");
    if (message.type === "resumed") await this.#deps.faults.point("destination-resumed");
  }

  #makeDurable(effect: Extract<DestinationEffect, { type: "make-durable" }>): void {
    const { attempt, generation, log, replicas, written, missing } = effect;
    this.#prepared = { generation, log, replicas, written };
    this.#memory.expectLoad(attempt);
    this.#machine.later(async () => {
      await this.#blocks.stored();
      // Wait for a flush that is in progress. If it fails, the kernel reports the error only once, so the error would
      // go unnoticed when the copies are opened again.
      await Promise.all([this.#deps.keepMissing(missing), this.#blocks.flushed]);
      const given = this.#memory.given(attempt);
      if (given !== undefined) this.#staging.begin(given);
      return { type: "durable", attempt };
    });
  }

  async #persist(record: DestinationRecord): Promise<void> {
    const { faults } = this.#deps;
    if (record.phase === "prepared") await faults.point("destination-before-prepared-persist");
    if (record.phase === "owner") await faults.point("destination-handover-received");
    if (record.phase === "synchronised") await faults.point("destination-before-synchronised-persist");
    await this.#deps.persist(record, this.#prepared);
    if (record.phase === "synchronised") void this.#deps.checkLater?.({ areDisksSound: this.#scan.isSound });
    if (record.phase === "prepared") await faults.point("destination-after-prepared-persist");
    if (record.phase === "owner") await faults.point("destination-owner-persisted");
  }

  /**
   * Lets the VM run, and tries again until it works, because no other host may run it. Each failure is shown as the
   * VM's problem. A retry comes from the timer or from the source's next session. Attempts never overlap, and none
   * follows a success: it would close files that the running VM uses.
   */
  #resume(generation: Generation): void {
    clearTimeout(this.#retry);
    if (this.#attempt !== "none") return;
    this.#attempt = "running";
    const blocks = this.#blocks;
    this.#machine.later(async () => {
      try {
        await this.#staging.finish();
        blocks.copies = await this.#deps.resume(blocks.copies, generation, this.#resumeHooks());
        this.#attempt = "done";
      } catch (error) {
        this.#attempt = "none";
        if (!this.#stopped) this.#retry = setTimeout(() => this.#resume(generation), RESUME_RETRY_MS);
        throw error;
      }
      this.#memory.finish();
      this.#machine.post({ type: "domain-resumed" });
      // Post this event after `domain-resumed`. That event begins the post-copy phase, and only that phase handles
      // `nothing-missing`.
      if (
        blocks
          .open()
          .missing()
          .every((bitmap) => bitmap.population === 0)
      ) {
        this.#machine.post({ type: "nothing-missing" });
      }
      return undefined;
    });
  }

  #resumeHooks(): ResumeHooks {
    return {
      needBlocks: (event) => this.#machine.post(event),
      nothingMissing: () => this.#machine.post({ type: "nothing-missing" }),
    };
  }

  /**
   * Ends the migration with this error, unless the VM was handed over. After the handover the VM belongs to this host,
   * and a lost guest counts as crashed, not as a failed migration.
   */
  #failBeforeHandover(error: unknown): void {
    const isSources = ["receiving", "loading", "prepared"].includes(this.state.phase);
    if (isSources) this.#machine.post(this.#failure(error));
  }

  #failure(error: unknown): DestinationEvent {
    const { code = "DESTINATION_FAILED" } = error as { code?: string };
    const reason = reasonOf(error);
    this.#deps.log.error("a step of the migration failed", { source: this.context.source, code, reason });
    if (code === "POINTS_KEPT") return { type: "failed", ...refusalOf(error) };
    if (!isDiskFull(error)) return { type: "failed", code, reason };
    const full = error instanceof RecordRefused ? reason : "no space is left for the blocks that arrive";
    return { type: "failed", code: "DESTINATION_FULL", reason: limitReached(error) ?? full };
  }

  /**
   * Handles an error in a step. The state machine decides by phase what it means; a peer that broke the protocol is
   * disconnected.
   */
  #failed(error: unknown, state: DestinationState): DestinationEvent | undefined {
    const failure = this.#failure(error);
    this.#deps.log.warn("the migration's connection is closed", { phase: state.phase });
    const isPeers = (error as { code?: string }).code?.startsWith("PROTOCOL_") ?? false;
    if (!isPeers) return failure;
    this.#session?.end(toError(error));
    return undefined;
  }
}

/** Explains an error whose cause is a limit, and not a full file system. The user reads it on the source. */
function limitReached(error: unknown): string | undefined {
  const limit = spaceLimitOf(error);
  if (limit === undefined) return undefined;
  const { reason, remedy } = whyNoSpace(limit);
  return `at the destination, ${reason}; there, ${remedy}`;
}
