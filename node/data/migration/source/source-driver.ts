/**
 * Runs the source's side of one migration. It performs the effects of `protocol/source.ts` and answers with events;
 * `protocol/` makes every decision. `#perform` lists the effects. The connection to the destination is in
 * `destination-link.ts`, and the VM's memory, with its freeze, in `memory-copy.ts`.
 */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { countOf } from "../../../../protocol/block-sender.ts";
import { messageOf, ProtocolError, toError } from "../../../../protocol/errors.ts";
import { BLOCKS_PER_MESSAGE_MAX } from "../../../../protocol/limits.ts";
import type { DestinationMessage, VbdIndex } from "../../../../protocol/messages.ts";
import type {
  SourceContext,
  SourceEffect,
  SourceEvent,
  SourceRecord,
  SourceState,
} from "../../../../protocol/source.ts";
import { hasEnded, isBeforeHandover, step } from "../../../../protocol/source.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import type { BlockStore } from "../../../../storage/blocks/block-store.ts";
import { takeBuffer } from "../../../../storage/blocks/bulk-buffers.ts";
import { allocatedNonZeroBlocks } from "../../../../storage/blocks/digests.ts";
import { overridden } from "../../../system/overridden.ts";
import {
  asRegions,
  asSparse,
  compareDigests,
  type Readable,
  readBlocks,
} from "../../transfer/block-reader.ts";
import { splitRuns } from "../../transfer/block-runs.ts";
import { codec } from "../../transfer/codec.ts";
import { Packer } from "../../transfer/packing/packer.ts";
import type { RateLimiter } from "../../transfer/rate-limiter.ts";
import { MachineDriver } from "../machine-driver.ts";
import { isHandoverRefused } from "../records.ts";
import { reasonOf, type Session } from "../session.ts";
import type { Copying } from "./bottleneck.ts";
import { CarriedBlocks } from "./carried-blocks.ts";
import { DamagedBlocks } from "./damaged-blocks.ts";
import { DestinationLink } from "./destination-link.ts";
import { DiskRounds } from "./disk-rounds.ts";
import { LastWrites } from "./last-writes.ts";
import { MemoryCopy } from "./memory/memory-copy.ts";
import { Offers } from "./offers.ts";
import { PushWindow } from "./push-window.ts";
import type { Refusal } from "./refusal.ts";
import type { SourceDeps, SourceOptions, SourceRun } from "./source-deps.ts";
import { SourceMeter } from "./source-figures.ts";
import { TravellingReplication } from "./travelling-replication.ts";

/** With fewer blocks, a message would compress badly. */
const MESSAGE_BLOCKS_MIN = 16;
/** The default of `migration.inFlightBlocksMax` grows on a fast link. Any other value is the operator's choice. */
const WINDOW_BLOCKS = { usual: 4096, fast: 8192 } as const;
const PLAN_EVERY_MS = 1000;

type BlocksRequest = Parameters<typeof readBlocks>[1];
type Blocks = Awaited<ReturnType<typeof readBlocks>>;

export class SourceDriver {
  /** Set if the destination says that the guest has ended there after the handover. */
  whyGuestLost: string | undefined;
  readonly context: SourceContext;
  readonly meter: SourceMeter;
  readonly protection: TravellingReplication;
  readonly rounds: DiskRounds;
  readonly #deps: SourceDeps;
  readonly #machine: MachineDriver<SourceState, SourceEvent, SourceEffect>;
  readonly #link: DestinationLink;
  readonly #memory: MemoryCopy;
  readonly #limiter: RateLimiter;
  readonly #offers: Offers;
  readonly #pushes: PushWindow;
  readonly #carried = new CarriedBlocks();
  readonly #lastWrites = new LastWrites();
  readonly #damaged: DamagedBlocks;
  readonly #stopping = new AbortController();
  /** Aborted when the migration has ended, to stop a comparison's reading. */
  readonly #left = new AbortController();
  #readsOpen = 0;
  #planAgainAtMs = 0;
  /** How much of its write rate the guest may lose because of the deadline. */
  #writeSlowdown = 0;
  #remainsGone: Promise<void> = Promise.resolve();

  constructor(initial: SourceState, context: SourceContext, deps: SourceDeps, options: SourceOptions) {
    this.context = context;
    this.#deps = deps;
    this.rounds = new DiskRounds(deps);
    // Only our export can slow the guest's writes.
    if (initial.phase === "negotiating" && !context.writeSlowdownMax) this.rounds.prepare();
    this.#damaged = new DamagedBlocks(context.domain.vbds);
    for (const blocks of deps.filter?.undecided() ?? [])
      this.#damaged.reported({ type: "damaged", ...blocks });
    this.protection = new TravellingReplication(context, deps.protection);
    this.meter = new SourceMeter(
      deps.clock,
      context.domain.vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes)),
    );
    this.#machine = new MachineDriver(initial, {
      step: (state, event) => step(state, this.meter.heard(event), this.#contextIn(state)),
      perform: (effect) => this.#perform(effect),
      changed: (state) => this.#changed(state),
      failed: (error, state) => this.#failed(error, state),
      workFailed: (error) => this.#workFailed(error),
    });
    const { limiter } = options;
    this.#limiter = limiter;
    this.#offers = new Offers(limiter);
    this.#pushes = new PushWindow(deps.clock, context.inFlightBlocksMax);
    const run: SourceRun = {
      context,
      deps,
      options,
      machine: this.#machine,
      meter: this.meter,
      limiter,
      offers: this.#offers,
      packer: new Packer({ clock: deps.clock, cores: deps.cores, limiter, codec }),
      stopping: this.#stopping.signal,
    };
    this.#link = new DestinationLink(run, {
      received: (session, message) => this.#received(session, message),
      lost: () => {
        this.#pushes.restart();
        return this.#memory.disconnect();
      },
    });
    this.#memory = new MemoryCopy(run, this.#link);
  }

  get state(): SourceState {
    return this.#machine.state;
  }

  /** Returns the context, adapted to the phase, to the link, to the present bandwidth limit and to the deadline. */
  #contextIn({ phase }: SourceState): SourceContext {
    const { pieceBytesMax } = this.#limiter;
    const { writeSlowdownMax = 0 } = this.context;
    const isSlowed = this.#writeSlowdown > writeSlowdownMax;
    const areSmall = pieceBytesMax < BLOCKS_PER_MESSAGE_MAX * BLOCK_SIZE_BYTES;
    const blocks = Math.max(MESSAGE_BLOCKS_MIN, Math.floor(pieceBytesMax / BLOCK_SIZE_BYTES));
    if (phase === "handing-over" || phase === "post-copy") {
      const { inFlightBlocksMax, messageBlocksMax } = this.#pushes;
      return { ...this.context, inFlightBlocksMax, messageBlocksMax: Math.min(blocks, messageBlocksMax) };
    }
    const isGrown =
      phase === "pre-copy" && this.context.inFlightBlocksMax === WINDOW_BLOCKS.usual && this.#link.isFast;
    if (!isSlowed && !areSmall && !isGrown) return this.context;
    return {
      ...this.context,
      ...(isGrown && { inFlightBlocksMax: WINDOW_BLOCKS.fast }),
      ...(areSmall && { messageBlocksMax: blocks }),
      ...(isSlowed && { writeSlowdownMax: this.#writeSlowdown }),
    };
  }

  /** Adapts the speed to the deadline, if the operator has set one. Only the disk is sent more slowly for it. */
  #keepDeadline(state: SourceState): void {
    const { domain, withinSeconds } = this.context;
    if (withinSeconds === undefined) return;
    if (state.phase !== "pre-copy") {
      this.#limiter.plan(Number.POSITIVE_INFINITY);
      return;
    }
    const now = this.#deps.clock.nowMs();
    if (now < this.#planAgainAtMs) return;
    this.#planAgainAtMs = now + PLAN_EVERY_MS;
    const plan = planFor(withinSeconds * 1000, {
      elapsedMs: this.meter.elapsedMs,
      diskBytes: this.meter.remainingBytes(state),
      memoryBytes: domain.memoryBytes,
      linkBytesPerSecond: this.#link.connection?.pace()?.bytesPerSecond,
    });
    this.#limiter.plan(plan.bytesPerSecond);
    this.#writeSlowdown = this.rounds.isDirect ? 0 : plan.writeSlowdown;
    if (plan.writeSlowdown > 0 && this.rounds.areShared)
      this.#machine.later(() => this.rounds.switchOver().then(() => undefined));
  }

  get memory(): Pick<MemoryCopy, "tooBusy" | "progress" | "report"> {
    return this.#memory;
  }

  get refusal(): Refusal | undefined {
    return this.#link.refusal;
  }

  /** Performs the first effects, then keeps the link up until the migration has ended. */
  async start(effects: readonly SourceEffect[]): Promise<void> {
    await this.#machine.begin(effects);
    this.#deps.changed(this.state);
    this.#link.keep();
    if (!hasEnded(this.state)) this.meter.bottleneck.watch(() => this.#copying());
  }

  /** Describes the copy of the disks or the memory; undefined while neither has much to send. */
  #copying(): Copying | undefined {
    const connection = this.state.phase === "pre-copy" ? this.#link.connection : this.#memory.busyConnection;
    return (
      connection && {
        connection,
        isHeld: this.#limiter.isHolding,
        isReading: this.#readsOpen > 0,
        spareCores: this.#deps.cores.count,
      }
    );
  }

  cancel(reason: string): void {
    this.#machine.post({ type: "cancel", reason });
  }

  /** Stops this driver, but does not end the migration: a later process continues it from the journal. */
  async stop(): Promise<void> {
    this.#stopping.abort();
    this.meter.bottleneck.stop();
    await this.#closeCheckers();
    await this.#link.stop();
    await this.#machine.stop();
    await this.rounds.close();
    await this.#memory.stop();
  }

  async #received(session: Session<DestinationMessage>, message: DestinationMessage): Promise<void> {
    if (message.type === "lacking") return this.#sendLacking(session, message);
    if (message.type === "damaged") return this.#damaged.reported(message);
    if (message.type === "copy-point") return this.protection.named(message);
    if (message.type === "points-lost") return this.protection.pointsLost(message);
    if (message.type === "guest-lost") {
      this.whyGuestLost = message.reason;
      return;
    }
    if (message.type === "accept") {
      this.protection.accepted();
      await this.#tellSchedules(session);
    }
    if (message.type === "page-tags") return this.#memory.tagged(message);
    if (message.type === "lacking-pages") return this.#memory.lacking(message);
    if (message.type === "stored") {
      this.meter.found(this.#offers.stored(message.ticket));
      this.#pushes.stored(message.ticket);
      this.#carried.stored(message.ticket);
    }
    // Note the time now: the next step already reads blocks, which would delay the time stamp.
    if (message.type === "resumed" || message.type === "synchronised") this.meter.resumed();
    if (message.type === "synchronised") this.protection.synchronised(session);
    // The last writes must be durable before the handover. If their flush failed, a `failed` event was posted.
    if (message.type === "prepared" && !(await this.#lastWrites.areDurable())) return;
    if (this.#link.session === session) this.#machine.post({ type: "received", message: asRegions(message) });
  }

  async #perform(effect: SourceEffect): Promise<void> {
    const { attachment, faults, log } = this.#deps;
    const machine = this.#machine;
    const memory = this.#memory;
    switch (effect.type) {
      case "send":
        return this.#send({ ...effect, message: asSparse(effect.message) });
      case "send-blocks":
        return this.#sendBlocks(effect);
      case "persist":
        return this.#persist(effect.record);
      case "forget":
        return this.#deps.forget();
      case "start-tracking":
        return this.#startTracking(effect.attempt);
      case "stop-tracking":
        return this.rounds.stop();
      case "throttle-writes":
        log.info("writes slowed", { migration: this.context.migration, share: effect.share });
        this.meter.throttled(effect.share);
        return attachment.throttleWrites?.(effect.share);
      case "collect-dirty":
        if (!this.rounds.isDirect) return this.#takeRound(effect.attempt);
        return this.#roundAfter(effect.attempt, () => this.rounds.harvest(effect));
      case "switch-disks":
        return this.#switchDisks(effect.attempt);
      case "scan-allocated":
        return machine.later(async () => {
          const store = this.rounds.store(effect.vbd);
          const checker = this.rounds.isDirect ? this.#deps.directReads : this.#deps.reads;
          const blocks = await allocatedNonZeroBlocks(checker?.searched(effect.vbd, store) ?? store);
          return { type: "allocated", attempt: effect.attempt, vbd: effect.vbd, blocks };
        });
      case "compare-digests":
        return machine.later(
          () => this.#compare(effect),
          () => !this.#left.signal.aborted,
        );
      case "begin-memory":
        return machine.later(() => this.#beginMemory(effect.attempt));
      case "resume-memory":
        return machine.later(() => memory.connect(effect.attempt, effect.offset));
      case "forget-memory":
        return memory.forget(effect.offset);
      case "cancel-memory":
        return memory.cancel();
      case "freeze-domain":
        return memory.freeze(effect.attempt);
      case "fence":
        return this.#fence(effect.attempt);
      case "unfence":
        return attachment.unfence();
      case "thaw-domain":
        return memory.thaw();
      case "unfreeze-domain":
        return memory.unfreeze();
      case "destroy-remains":
        await faults.point("source-resumed");
        // Do not wait for this: the resumed guest waits for its blocks, not for the end of a process here.
        this.#remainsGone = memory.destroyRemains();
        return;
      case "keep-replica":
        // Wait until the frozen guest that stayed here has ended. Otherwise it could be confused with the VM, if that
        // returns.
        await Promise.all([this.#remainsGone, this.rounds.close()]);
        return this.#deps.keepReplica(effect.generation);
      case "drop-link":
        return this.#link.end(new Error(effect.reason));
    }
  }

  async #startTracking(attempt: number): Promise<void> {
    this.#damaged.restart();
    const tracked = await this.rounds.start();
    const { isDirect } = this.rounds;
    const atMs = this.#deps.clock.nowMs();
    const written = tracked.map((vbd) => vbd.written);
    if (!isDirect) await this.protection.listLacks(written);
    const since = await this.protection.tracks(written);
    const vbds = tracked.map((vbd, index) => ({ ...vbd, point: since?.[index] }));
    this.#machine.post({ type: "tracking", attempt, atMs, vbds, isDirect });
  }

  /** Waits only for the end of the other replicas' points: the schedules, which name those points, are sent next. */
  async #switchDisks(attempt: number): Promise<void> {
    const switching = this.rounds.switchOver();
    this.#roundAfter(attempt, async () => {
      await switching;
      if (this.#isTrip(attempt)) await this.protection.listLacks(this.#deps.attachment.written());
    });
    await this.#deps.endReaders?.();
  }

  /** Answers with a round when `work` is done, unless the rounds have ended meanwhile. */
  #roundAfter(attempt: number, work: () => Promise<void>): void {
    const isWanted = (): boolean => this.#isTrip(attempt);
    this.#machine.later(async () => {
      await work();
      if (isWanted()) this.#takeRound(attempt);
      return undefined;
    }, isWanted);
  }

  #isTrip(attempt: number): boolean {
    const { state } = this;
    return "trip" in state && state.trip?.attempt === attempt;
  }

  /** Waits for the switch: a hypervisor may close its disks by itself once it has sent the memory. */
  async #beginMemory(attempt: number): Promise<undefined> {
    if (this.rounds.isDirect) await this.rounds.switchOver();
    const { state } = this;
    const isWanted = state.phase === "memory-copy" && state.memory.attempt === attempt;
    return isWanted ? this.#memory.begin(attempt) : undefined;
  }

  #tellSchedules(session: Session<DestinationMessage>): Promise<void> {
    return this.protection.tell(session);
  }

  #takeRound(attempt: number): void {
    const blocks = this.rounds.take();
    this.protection.dirtied(blocks);
    this.#damaged.addTo(blocks);
    this.meter.dirtied(blocks);
    const { count: carriedBlocks } = this.#carried;
    this.#machine.post({ type: "dirty", attempt, atMs: this.#deps.clock.nowMs(), carriedBlocks, blocks });
  }

  async #persist(record: SourceRecord): Promise<void> {
    const { faults, persist } = this.#deps;
    if (record.phase === "handed-over") await faults.point("source-before-handover-persist");
    await persist(record);
    if (record.phase === "completed") await faults.point("source-completed");
    if (record.phase === "handed-over") await faults.point("source-after-handover-persist");
  }

  async #send({ message }: Extract<SourceEffect, { type: "send" }>): Promise<void> {
    const { faults } = this.#deps;
    // The destination has the blocks with which QEMU opens its qcow2 images, so QEMU may get the end of the memory.
    if (message.type === "prepare" && this.#deps.openingBlocks) this.#memory.end(message.attempt);
    if (message.type === "prepare") await faults.point("source-frozen");
    const { session } = this.#link;
    if (message.type === "begin") this.protection.begins(session);
    if (message.type === "memory-begin" && session !== undefined) {
      await this.#tellSchedules(session);
      this.#memory.askTags(session);
    }
    if (message.type === "prepare" && session !== undefined) this.#memory.tellPause(session);
    session?.send(message);
    if (message.type === "prepare") this.#deps.fenced(message.written);
    // The destination loads the memory now. Prepare the handover's record meanwhile, so that the frozen guest does
    // not wait for it.
    if (message.type === "memory-ended") void this.#link.session?.drained().then(() => this.#deps.loading());
    if (message.type === "handover") await faults.point("source-handover-sent");
  }

  /** Returns the disk for the reads of blocks to send. */
  #storeOf(vbd: VbdIndex): BlockStore {
    const { attachment, reads } = this.#deps;
    const store = attachment.store(vbd);
    return reads?.checked(vbd, store) ?? store;
  }

  #sendBlocks({ ticket, purpose, vbd, runs }: Extract<SourceEffect, { type: "send-blocks" }>): void {
    const sent = this.meter.blocksQueued(vbd, runs);
    if (purpose !== "precopy") this.#pushes.sent(ticket);
    const { session } = this.#link;
    const isMethod = purpose === "precopy" && this.#offers.areWorthwhile;
    session?.sendLater(
      async () => {
        await this.#deps.faults.point(purpose === "precopy" ? "source-precopy" : "source-postcopy");
        let due = runs;
        const withhold = (blocks: BlockBitmap | undefined): void => {
          if (session !== this.#link.session || !blocks?.population) return;
          const { inside, outside } = splitRuns(due, blocks);
          if (inside.length > 0) this.#machine.post({ type: "withheld", ticket, runs: inside });
          due = outside;
        };
        // The next round has to send the blocks anyway that were written since the last one.
        if (purpose === "precopy") withhold(this.#deps.attachment.roundOf(vbd));
        const request = { ticket, purpose, vbd, runs: due };
        const message = due.length === 0 ? undefined : await this.#read(request, withhold);
        sent(due, message?.data.length ?? 0);
        if (message === undefined || due.length === 0) return undefined;
        return this.#carried.sending(this.#offers.of(message, this.#link.pace));
      },
      purpose === "pull" ? "urgent" : isMethod ? "question" : "bulk",
    );
  }

  /**
   * Reads blocks to be sent. If this host's disk fails, ends the migration and returns undefined. `withhold` is called
   * with the blocks that are left for the next round. Without it, they are sent both now and then.
   */
  async #read(request: BlocksRequest, withhold?: (blocks: BlockBitmap) => void): Promise<Blocks | undefined> {
    const { vbd } = request;
    // From the freeze on a guest may wait, and a thread would only delay a read from the cache.
    const isBulk = this.state.phase === "pre-copy" || this.state.phase === "memory-copy";
    const read = (store: Readable): Promise<Blocks> =>
      readBlocks(store, request, isBulk ? takeBuffer : undefined);
    this.#readsOpen += 1;
    try {
      if (!this.rounds.isDirect) return await read(this.#storeOf(vbd));
      const store = this.rounds.store(vbd);
      const withheld = new BlockBitmap(blockCountOf(store.sizeBytes));
      const checked = this.#deps.directReads?.checked(vbd, store, withheld) ?? store;
      const blocks = await read(overridden<Readable>(checked, { withheld: withhold && withheld }));
      if (withheld.population > 0) this.rounds.putOff(vbd, withheld);
      withhold?.(withheld);
      return blocks;
    } catch (error) {
      // The disk has failed, and not the link, so a new connection would not help. Let the migration fail.
      this.#machine.post({ type: "failed", reason: messageOf(error) });
      return undefined;
    } finally {
      this.#readsOpen -= 1;
    }
  }

  /**
   * Handles the destination's answer to an offer of blocks: sends those blocks that the destination did not find on
   * its own disks.
   */
  #sendLacking(
    session: Session<DestinationMessage>,
    message: Extract<DestinationMessage, { type: "lacking" }>,
  ): void {
    const { ticket } = message;
    const { offered, ...wanted } = this.#offers.lacking(message);
    this.meter.found(offered - countOf(wanted.runs));
    session.sendLater(async () => {
      const blocks = await this.#read({ ticket, ...wanted });
      return blocks && this.#carried.sending(blocks);
    }, "bulk");
  }

  async #compare(effect: Extract<SourceEffect, { type: "compare-digests" }>): Promise<SourceEvent> {
    await this.#deps.faults.point("source-reconciling");
    const onRead = (bytes: number): void => this.meter.compared(bytes);
    const request = {
      ...effect,
      onRead,
      signal: AbortSignal.any([this.#stopping.signal, this.#left.signal]),
    };
    return compareDigests(this.rounds.store(effect.vbd), request, this.#deps.filter);
  }

  async #fence(attempt: number): Promise<void> {
    await this.#deps.faults.point("source-freezing");
    const { dirty, written, durable } = await this.#deps.attachment.fence();
    this.protection.dirtied(this.rounds.withOwed(dirty));
    const opening = this.#deps.openingBlocks?.();
    // A VM that is off has no post-copy, so it needs the damaged blocks before the handover.
    const needed = (this.#deps.isOff && this.#damaged.all) || opening;
    if (opening === undefined) this.#memory.end(attempt);
    this.#lastWrites.fenced(durable);
    this.#machine.later(() => durable.then(() => undefined));
    this.meter.dirtied(dirty);
    this.#machine.post({ type: "fenced", attempt, dirty, written, ...(needed && { needed }) });
  }

  #changed(state: SourceState): void {
    this.meter.observe(state);
    this.#keepDeadline(state);
    this.#link.observe(state);
    this.#memory.observe(state);
    this.#deps.changed(state);
    // An absent destination may keep the migration in this phase for long.
    if (state.phase === "aborting") void this.rounds.close();
    if (hasEnded(state)) void this.#leave();
  }

  /** The migration has ended: sends the queued messages, then ends the session. */
  async #leave(): Promise<void> {
    this.#left.abort();
    this.meter.bottleneck.stop();
    const { session } = this.#link;
    await session?.finish();
    session?.end(new Error("the migration has ended"));
    await this.#closeCheckers();
  }

  async #closeCheckers(): Promise<void> {
    const { filter, reads, directReads } = this.#deps;
    await Promise.all([filter?.close(), reads?.close(), directReads?.close()]);
  }

  #workFailed(error: unknown): SourceEvent | undefined {
    if (this.#stopping.signal.aborted) return undefined;
    const reason = reasonOf(error);
    this.#deps.log.error("a step of the migration failed", { migration: this.context.migration, reason });
    return { type: "failed", reason };
  }

  /**
   * Before the handover an error ends the migration. After it, an error ends only the session, and the next one goes
   * on.
   */
  #failed(error: unknown, state: SourceState): SourceEvent | undefined {
    const reason = reasonOf(error);
    const who =
      error instanceof ProtocolError ? "the peer broke the protocol" : "a step of the migration failed";
    this.#deps.log.error(who, { migration: this.context.migration, phase: state.phase, reason });
    if (isHandoverRefused(error)) return { type: "not-handed-over", reason };
    if (isBeforeHandover(state)) return { type: "failed", reason };
    this.#link.end(toError(error));
    return undefined;
  }
}

/** Plan to be done after this share of the time, because the guest may write more, or the link may become slower. */
const PLANNED_SHARE = 0.8;
/** The disk is never sent more slowly than this. */
const BYTES_PER_SECOND_MIN = 64 << 10;
/** How much of its write rate the guest may lose if the time is short. */
const WRITE_SLOWDOWN = 0.8;

type Remaining = {
  /** How long the migration has run. */
  elapsedMs: number;
  diskBytes: number;
  /** The memory follows the disk, at full speed. */
  memoryBytes: number;
  /** The speed of the link; undefined if it was not measured. */
  linkBytesPerSecond: number | undefined;
};

type DeadlinePlan = {
  /** The limit for sending the disk; infinite if there is no time to lose. */
  bytesPerSecond: number;
  /** How much of its write rate the guest may lose. */
  writeSlowdown: number;
};

/**
 * Keeps a migration within the time that the operator has given it. If there is more time than the migration needs, it
 * sends the disk more slowly and leaves the network to others. If there is less, the guest's writes may be slowed, so
 * that less has to be sent again. A migration that is late goes on.
 */
export function planFor(
  withinMs: number,
  { elapsedMs, diskBytes, memoryBytes, linkBytesPerSecond = Number.POSITIVE_INFINITY }: Remaining,
): DeadlinePlan {
  const memoryMs = (memoryBytes * 1000) / linkBytesPerSecond;
  const diskMs = (withinMs - elapsedMs) * PLANNED_SHARE - memoryMs;
  const neededBytesPerSecond = diskMs > 0 ? (diskBytes * 1000) / diskMs : Number.POSITIVE_INFINITY;
  if (neededBytesPerSecond >= linkBytesPerSecond || diskMs <= 0)
    return { bytesPerSecond: Number.POSITIVE_INFINITY, writeSlowdown: WRITE_SLOWDOWN };
  return { bytesPerSecond: Math.max(BYTES_PER_SECOND_MIN, neededBytesPerSecond), writeSlowdown: 0 };
}
