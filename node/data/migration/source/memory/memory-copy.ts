/**
 * Copies the VM's memory to the destination, and freezes the VM at the end. The hypervisor produces the memory as a
 * stream; the guest runs on meanwhile, and the hypervisor sends again what the guest changes.
 */

import { messageOf, toError } from "../../../../../protocol/errors.ts";
import { MEMORY_CHUNK_SIZE_MAX } from "../../../../../protocol/limits.ts";
import type { DestinationMessage } from "../../../../../protocol/messages.ts";
import { type PauseRules, pauseRulesOf } from "../../../../../protocol/pause-policy.ts";
import { isBeforeHandover, type SourceState } from "../../../../../protocol/source.ts";
import { unpacked } from "../../../../../protocol/travelling-state.ts";
import { untilAborted } from "../../../../../storage/queues.ts";
import type { HopReport, Progress } from "../../../../contract/api.ts";
import type { OutgoingMemory } from "../../../../hypervisors/hypervisor.ts";
import type { Connection } from "../../../../transport/network.ts";
import type { MemoryFile } from "../../../domains/copies/kept-memory.ts";
import type { Link } from "../../../transfer/packing/level.ts";
import { hasMemoryForLong } from "../../../transfer/packing/zstd-stream.ts";
import { hasProvedFast, isFasterThanTagging, isSlow, paceFrom } from "../../../transfer/slow-link.ts";
import { wait } from "../../../transfer/stall-watch.ts";
import { agreedBanks, BANK_BYTES, banksFor } from "../../page-cache.ts";
import { rehearseHandover } from "../../rehearsal.ts";
import type { Session } from "../../session.ts";
import type { DestinationLink } from "../destination-link.ts";
import type { SourceRun } from "../source-deps.ts";
import { ChangesChoice } from "./changes-choice.ts";
import { FreezeJudge } from "./freeze-judge.ts";
import { GuestPause } from "./guest-pause.ts";
import { HeldTail } from "./held-tail.ts";
import { KeptTags } from "./kept-tags.ts";
import { MemoryConnection, MemoryDial } from "./memory-connection.ts";
import { MemoryGauge } from "./memory-gauge.ts";
import { MemoryPages } from "./memory-pages.ts";
import { MemoryRelay } from "./memory-relay.ts";
import { NoMemory } from "./no-memory.ts";
import { Slowdown } from "./slowdown.ts";
import { Standstill } from "./standstill.ts";
import { type TooBusy, tooBusyReason } from "./too-busy.ts";

/** Wait at most this long for the disk's flush before a freeze: a slow disk must not delay the migration for ever. */
const FLUSH_PATIENCE_MS = 500;
/** How long a stop, a handover and a start take, unless the hypervisor knows better. */
const SWITCH_MS = 50;
/**
 * Plan with only this share of the operator's downtime limit. The guest stays frozen for a moment longer after the
 * destination is prepared, or after the limit has expired.
 */
const PREPARED_SHARE = 0.9;

type Stream = {
  attempt: number;
  source: OutgoingMemory;
  relay: MemoryRelay;
  pages: MemoryPages | undefined;
  gauge: MemoryGauge;
  judge: FreezeJudge;
};

export class MemoryCopy {
  /** Set if the migration has failed because the guest writes too much memory. */
  tooBusy: TooBusy | undefined;
  readonly #run: SourceRun;
  readonly #link: DestinationLink;
  /** The number of the memory stream that the state machine has asked for last; undefined after a cancel. */
  #wantedAttempt: number | undefined;
  #stream: Stream | undefined;
  readonly #pause: GuestPause;
  #rules!: PauseRules;
  /** The guest's slowdown during each memory stream, the present one last. */
  readonly #slowdowns: Slowdown[] = [];
  readonly #dial: MemoryDial;
  #connection: MemoryConnection | undefined;
  #lastPhase: SourceState["phase"] | undefined;
  /** The number of the attempt to freeze the VM that is in progress; -1 if there is none. */
  #freezeAttempt = -1;
  #isFreezeAsked = false;
  #stopWatchingEdits: (() => void) | undefined;
  #lateEdit: string | undefined;
  readonly #preFreeze: PreFreeze;
  readonly #flushAhead: FlushAhead;
  #standstill!: Standstill;
  readonly #tags = new KeptTags();
  readonly #hasMemoryForChanges = hasMemoryForLong(process.availableMemory());
  /** The file in which this host keeps the VM's memory for its return. */
  #file: MemoryFile | undefined;
  /** True if the VM leaves a host in maintenance. */
  #isToReturn = false;
  /** Resolves when the file of an attempt that was cancelled is deleted. */
  #dropping: Promise<void> = Promise.resolve();

  constructor(run: SourceRun, link: DestinationLink) {
    const { machine, options, deps } = run;
    this.#pause = new GuestPause(run);
    this.#run = run;
    this.#link = link;
    this.#dial = new MemoryDial(async () => deps.network.dial(await options.address(), run.stopping));
    this.#preFreeze = new PreFreeze({
      run: () => deps.beforeFreeze(),
      tell: (converged) => {
        if (this.#stream === undefined) return;
        machine.post({ type: "memory-pass", attempt: this.#stream.attempt, converged });
      },
    });
    this.#flushAhead = new FlushAhead(() => deps.attachment.flush());
    this.#chooseLimits();
    run.stopping.addEventListener("abort", () => this.#standstill.end());
  }

  #chooseLimits(): void {
    const { machine, options, deps } = this.#run;
    // Ignore the downtime limit for a guest that is off or paused: it does not run anyway.
    const isStill = deps.isOff || this.#pause.isPaused;
    this.#rules = pauseRulesOf(
      isStill ? { freezeTimeoutMs: options.freezeTimeoutMs, ifBusy: ["stay"] } : options,
    );
    const { limitMs, isLimitChosen } = this.#rules;
    this.#standstill = new Standstill(isLimitChosen ? Math.floor(limitMs * PREPARED_SHARE) : limitMs, {
      tryAgain: (error) => this.#link.end(error),
      inVain: (reason, isTooBusy) => {
        if (isTooBusy) this.#giveUp(2 * limitMs);
        machine.post({ type: "failed", reason });
      },
    });
  }

  /** Call this before `prepare` is sent. Tells the destination whether the guest was paused at the freeze. */
  tellPause(session: Session<DestinationMessage>): void {
    this.#pause.tell(session);
  }

  /**
   * Call this before the destination is asked to prepare for the memory. Asks which pages it has kept, unless the link is
   * known to be fast. The first answers come before the destination is ready.
   */
  askTags(session: Session<DestinationMessage>): void {
    const { limiter } = this.#run;
    this.#tags.end();
    // Lift the deadline's rate limit: it applies only to the disk, which is copied by now.
    limiter.plan(Number.POSITIVE_INFINITY);
    this.#sendKeys(session);
    if (!isFasterThanTagging(this.#link.pace, limiter)) session.send(this.#tags.ask());
  }

  #sendKeys(session: Session<DestinationMessage>): void {
    const { context, deps } = this.#run;
    if (deps.isOff || !this.#link.has("memory-keys")) return;
    const keys = deps.keptMemory.keysFor(context.domain.id, this.#file);
    if (keys.length > 0) session.send({ type: "memory-keys", keys });
  }

  tagged(message: Extract<DestinationMessage, { type: "page-tags" }>): void {
    this.#tags.add(message);
  }

  /** Resends the stream from `offset`, where the destination did not find a page that was left out. */
  lacking({ attempt, offset }: Extract<DestinationMessage, { type: "lacking-pages" }>): void {
    const { context, deps } = this.#run;
    deps.log.warn("the destination has lost its cached copy of the VM's memory, so all memory is sent", {
      migration: context.migration,
    });
    if (this.#stream?.attempt === attempt) this.#stream.relay.sendAgain(offset);
  }

  /** Starts the hypervisor's memory stream and sends it. The VM runs on until `freeze`. */
  async begin(attempt: number): Promise<undefined> {
    const { context, limiter, machine, meter, deps } = this.#run;
    this.#wantedAttempt = attempt;
    void rehearseHandover(() => deps.rehearse());
    // Ignore an error here: if the log of written blocks cannot be written, the guest's next write fails too and
    // reports it.
    deps.attachment.expectFreeze().catch(() => undefined);
    await deps.faults.point("source-memory-copy");
    // VMs take turns to copy memory. A VM that is off has none, so it does not wait.
    if (!deps.isOff) await deps.takeMemoryLock();
    if (this.#wantedAttempt !== attempt) return undefined;
    const { id, memoryBytes } = context.domain;
    await this.#dropping;
    const isSlow = this.#isSlow && !deps.isOff;
    const mayPay = !deps.isOff && !isFasterThanTagging(this.#link.pace, limiter);
    this.#isToReturn = mayPay && (await deps.keptMemory.expectsReturns());
    // A destination that takes no keys would never bring the file's key back.
    const isKept = (isSlow || this.#isToReturn) && this.#link.has("memory-keys");
    const file = isKept ? await deps.keptMemory.begin(id, memoryBytes) : undefined;
    this.#file = file;
    if (this.#wantedAttempt !== attempt) return this.#dropFile().then(() => undefined);
    const ownBanks = banksFor(memoryBytes, process.availableMemory());
    // On a slow link our own changes save more, because they begin with the second pass.
    const hasCache = this.#hasMemoryForChanges && !(isSlow && this.#link.has("page-changes"));
    const source = await this.#beginStream(hasCache ? ownBanks * BANK_BYTES : 0);
    const hasChanged = await this.#pause.follow(source).catch(async (error: unknown) => {
      await source.cancel();
      throw error;
    });
    if (hasChanged) this.#chooseLimits();
    // The migration was cancelled while the hypervisor began its memory stream. End the stream here, or the VM could
    // never migrate again.
    if (this.#wantedAttempt !== attempt) return source.cancel().then(() => undefined);
    const wantsChanges = this.#choiceOfChanges(source);
    const banks = agreedBanks(ownBanks, (name) => this.#link.has(name));
    const pages =
      source.extents && new MemoryPages(source.extents, { tags: this.#tags, file, wantsChanges, banks });
    const relay: MemoryRelay = new MemoryRelay(source, {
      onLost: (error) => this.#link.end(toError(error)),
      onSent: (bytes, pagesLeftOut) => meter.memorySent(bytes, pagesLeftOut),
      limiter,
      isWindowFull: () => judge.isWindowFull,
      pages,
    });
    const { gauge, judge } = this.#judge(source, relay);
    this.#stream = { attempt, source, relay, pages, gauge, judge };
    source.onPass((pass) => {
      deps.memoryPassed(pass.remainingBytes, judge.progress()?.cpuShare ?? 1);
      relay.shorten();
      void this.#flushAhead.once();
      judge.passed(pass);
    });
    machine.later(
      () => relay.produce().then(() => undefined),
      () => this.#stream?.relay === relay,
    );
    await this.connect(attempt, 0);
    return undefined;
  }

  /** Creates the objects that predict the downtime, and throttle the guest if it would be too long. */
  #judge(source: OutgoingMemory, relay: MemoryRelay): Pick<Stream, "gauge" | "judge"> {
    const { context, limiter, machine, deps } = this.#run;
    const rules = this.#rules;
    const nowMs = (): number => deps.clock.nowMs();
    const gauge = new MemoryGauge(relay, { nowMs, bytesPerSecondMax: () => limiter.bytesPerSecond });
    const capping = { domain: context.domain.id, cap: deps.hypervisor.cpuCap, gapMsMax: rules.goalMs / 2 };
    const slowdown = new Slowdown({ ...capping, log: deps.log, nowMs });
    this.#slowdowns.push(slowdown);
    const judge: FreezeJudge = new FreezeJudge({
      rules,
      offsets: relay,
      gauge,
      slowdown,
      log: deps.log,
      switchMs: source.switchMs ?? SWITCH_MS,
      nowMs,
      tell: (isReady) => this.#preFreeze.passed(isReady),
      giveUp: (pauseMs) => {
        if (this.#stream?.judge !== judge) return;
        this.#giveUp(pauseMs);
        machine.post({ type: "failed", reason: tooBusyReason(pauseMs, { rules, slowdown }) });
      },
    });
    source.keepTo?.({
      restBytesMax: () => judge.restBytesMax,
      isUrgent: () => judge.isUrgent,
      unaskedMsMax: rules.isLimitChosen ? rules.goalMs : rules.limitMs,
      stopped: (agoMs) => this.#stopped(agoMs),
      resumed: () => {
        this.#standstill.end();
        judge.resumed();
      },
    });
    return { gauge, judge };
  }

  #giveUp(pauseMs: number): void {
    const { maySlow, mayRestart } = this.#rules;
    const { obstacle, isAtFloor, share } = this.#slowdowns.at(-1)!;
    const cpuShareMin = obstacle !== undefined ? 1 : isAtFloor ? share : undefined;
    this.tooBusy = { pauseMs, mayBeSlowed: !maySlow, cpuShareMin, restarts: mayRestart };
  }

  /** The guest has stopped for its freeze, `agoMs` ago. */
  #stopped(agoMs: number): void {
    if (this.#stream === undefined || this.#freezeAttempt < 0) return;
    void this.#stream.judge.rest();
    // Count the handover's round trip against the operator's limit: the guest cannot be resumed during it.
    const handoverMs = this.#rules.isLimitChosen ? this.#stream.gauge.roundTripMs : 0;
    this.#standstill.begin(this.#stream.relay, agoMs + handoverMs);
  }

  /** What is left of the memory, while the guest runs. */
  progress(): Pick<Progress, "memoryPass"> {
    const isCopying = this.#lastPhase === "memory-copy" || this.#lastPhase === "freezing";
    const memoryPass = isCopying ? this.#stream?.judge.progress() : undefined;
    return memoryPass === undefined ? {} : { memoryPass };
  }

  /** The memory connection, if the guest is running and more than one chunk is waiting to be sent. */
  get busyConnection(): Connection | undefined {
    const isCopying = this.#lastPhase === "memory-copy" && this.#link.session !== undefined;
    return isCopying && (this.#stream?.relay.leftBytes ?? 0) > MEMORY_CHUNK_SIZE_MAX
      ? this.#connection?.connection
      : undefined;
  }

  report(): Pick<HopReport, "slowed" | "downtimeMaxMs" | "lateEdit"> {
    const cpuShare = this.#slowdowns.findLast(({ share }) => share !== undefined)?.share;
    const durationMs = this.#slowdowns.reduce((ms, { cappedMs }) => ms + cappedMs, 0);
    const { isLimitChosen, limitMs } = this.#rules;
    return {
      // Report no slowdown if the CPU limit was set only as the guest stopped.
      ...(cpuShare !== undefined && durationMs > 0 && { slowed: { cpuShare, durationMs } }),
      ...(isLimitChosen && { downtimeMaxMs: limitMs }),
      ...(this.#lateEdit !== undefined && { lateEdit: this.#lateEdit }),
    };
  }

  async #beginStream(cacheBytesMax: number): Promise<OutgoingMemory> {
    const { context, deps } = this.#run;
    if (deps.isOff) return NoMemory.begin(deps.resting);
    await Promise.all([this.#refuseLateChanges(), deps.attachment.reserveForMigration?.()]);
    const memory = await deps.hypervisor.migrateOut(context.domain.id, { cacheBytesMax });
    return deps.openingBlocks === undefined ? memory : new HeldTail(memory);
  }

  async #refuseLateChanges(): Promise<void> {
    const { context, deps } = this.#run;
    await deps.hypervisor.manager?.refuseLateChanges(unpacked(context.domain).domain.config);
  }

  /** From the last comparison of the settings until the handover, any edit makes the VM stay. */
  #watchEdits(): void {
    const { context, deps, machine } = this.#run;
    const edited = (error: Error): void =>
      machine.later(
        () => Promise.reject(error),
        () => isBeforeHandover(machine.state),
      );
    this.#stopWatchingEdits?.();
    const { config } = unpacked(context.domain).domain;
    this.#stopWatchingEdits = deps.hypervisor.manager?.machines.watchEdits(config, edited);
  }

  /** Opens the connection for the memory, and sends the stream from `offset` on. */
  async connect(attempt: number, offset: number): Promise<undefined> {
    const { session } = this.#link;
    const stream = this.#stream;
    if (session === undefined || stream === undefined) return undefined;
    const { context, machine, packer, stopping } = this.#run;
    const { migration } = context;
    try {
      // Send the keys in each session, because an earlier one may have lost them.
      this.#sendKeys(session);
      const dialled = await this.#dial.take();
      if (dialled === undefined) return undefined;
      // Ignore the error: the connection's loss is noticed by those who send on it.
      dialled.ping(stopping).then(
        (ms) => stream.gauge.answered(ms),
        () => undefined,
      );
      const connection = new MemoryConnection(dialled);
      this.#connection = connection;
      this.#link.opened("memory", dialled);
      const opening = { type: "memory-open", migration, attempt, offset } as const;
      const channel = await connection.open(opening, stopping);
      connection.onLoss((error) => {
        if (isBeforeHandover(machine.state)) session.end(toError(error));
      });
      // Also use the speed of the disk's connection: it takes the same route, and has been measured for longer.
      const way: Link = {
        pace: () => paceFrom(dialled.pace(), this.#link.connection?.pace()),
        isIdle: () => dialled.isIdle?.() === true,
        linkLimit: () => dialled.linkLimit?.() ?? this.#link.connection?.linkLimit?.(),
        hasPipeline: dialled.hasPipeline === true,
      };
      stream.gauge.interrupted();
      stream.judge.goOn();
      void stream.relay.sendOn(channel, offset, {
        pack: (frame, options) =>
          packer.pack(frame, way, options).finally(() => this.#run.deps.faults.point("memory-sending")),
        onPacked: (frameBytes, end) => stream.gauge.sent(frameBytes, end),
        aheadMax: () => packer.framesAhead(way),
      });
    } catch (error) {
      // A session cannot go on without its memory stream. End the session; the next one tries again.
      session.end(toError(error));
    }
    return undefined;
  }

  /** Drops the bytes before `offset`: the destination's hypervisor has taken them. */
  forget(offset: number): void {
    this.#stream?.relay.forget(offset);
    this.#stream?.judge.taken();
    this.#reviewKeeping();
  }

  /** After a short pre-copy, the link's speed rests on one or two measurements. A busy host may have spoilt them. */
  #reviewKeeping(): void {
    const { limiter, deps } = this.#run;
    if (this.#stream === undefined || this.#file === undefined) return;
    const bytesPerSecond = this.#stream.gauge.provenBytesPerSecond;
    const isFast = this.#isToReturn
      ? isFasterThanTagging({ bytesPerSecond }, limiter)
      : hasProvedFast(bytesPerSecond, limiter);
    if (!isFast) return;
    this.#stream.pages?.stopKeeping();
    deps.log.info("the link is fast after all, so the VM's memory is not kept for its return");
    this.#dropping = this.#dropFile();
  }

  /**
   * Ends the memory stream. A running VM runs on, and a frozen one stays frozen. With `mayRun` the hypervisor may also
   * resume it.
   */
  async cancel(options = { mayRun: false }): Promise<void> {
    const stream = this.#stream;
    this.#stream = undefined;
    this.#wantedAttempt = undefined;
    this.#stopWatchingEdits?.();
    this.#freezeAttempt = -1;
    this.#isFreezeAsked = false;
    stream?.relay.stop();
    this.#dropping = this.#dropFile();
    await Promise.all([stream?.judge.rest(), stream?.source.cancel(options)]);
    this.#dial.drop();
    // Do not wait for the close: the destination may not answer, and the frozen guest must run on.
    void this.#connection?.close();
  }

  /** Freezes the VM without blocking the state machine, which must keep the memory stream flowing meanwhile. */
  freeze(attempt: number): void {
    const { machine, meter, deps, stopping } = this.#run;
    this.#freezeAttempt = attempt;
    const isWanted = (): boolean => this.#freezeAttempt === attempt;
    machine.later(async () => {
      const stream = this.#stream;
      // First let the link drain, and flush the disk. Otherwise the frozen guest would have to wait for both.
      const flushed = Promise.race([this.#flushAhead.once(), wait(FLUSH_PATIENCE_MS, stopping)]);
      // Do not wait for the link to drain if the guest is busy: it would only write more meanwhile.
      const drained = stream?.judge.isUrgent ? undefined : stream?.relay.narrow(stopping);
      this.#watchEdits();
      await Promise.all([drained, flushed, deps.lendLease?.(), this.#refuseLateChanges()]);
      if (!isWanted() || stream === undefined) return undefined;
      await untilAborted(stream.judge.beforeFreeze(), stopping);
      if (!isWanted()) return undefined;
      // Stop slowing writes: a guest that waits for a delayed write would be frozen only after it.
      deps.attachment.throttleWrites?.(1);
      const askedAtMs = deps.clock.nowMs();
      this.#isFreezeAsked = true;
      const frozen = stream.source.freeze();
      void this.#flushAhead.until(frozen, stopping);
      await frozen;
      if (deps.isOff) return { type: "domain-frozen", attempt };
      if (isWanted()) await this.#pause.follow(stream.source);
      const stoppedForMs = stream.source.stoppedForMs?.() ?? deps.clock.nowMs() - askedAtMs;
      if (isWanted()) this.#stopped(stoppedForMs);
      meter.frozen(stoppedForMs);
      if (stream.source instanceof HeldTail) await stream.source.closed();
      return { type: "domain-frozen", attempt };
    }, isWanted);
  }

  /** Lets the VM run on here, and goes on with its memory stream: the destination was not prepared in time. */
  async thaw(): Promise<void> {
    this.#freezeAttempt = -1;
    this.#run.meter.thawed();
    this.#stream?.relay.widen();
    if (this.#isFreezeAsked) this.#stream?.judge.thawed();
    if (this.#isFreezeAsked) await this.#stream?.source.thaw();
    this.#isFreezeAsked = false;
  }

  /**
   * Ends the memory stream of the frozen VM and posts its length. Call this after `Attachment.fence`: the hypervisor
   * then releases the disks and their dirty bitmaps, which `fence` uses.
   */
  end(attempt: number): void {
    const ended = this.#stream!.source.ended();
    const isWanted = (): boolean => this.#freezeAttempt === attempt;
    this.#run.machine.later(
      async () => ({ type: "memory-ended", attempt, memoryBytes: await ended }),
      isWanted,
    );
  }

  /**
   * Lets the guest run again, unless its operator has paused it. After a restart no memory stream is known, so the
   * guest's process is asked for its state.
   */
  async unfreeze(): Promise<void> {
    const { context, meter, deps } = this.#run;
    const { id } = context.domain;
    const source = this.#stream?.source;
    meter.thawed();
    await this.cancel({ mayRun: true });
    // After a restart, no stream is left that would let libvirt start the VM here again.
    await deps.hypervisor.manager?.resting.stays(unpacked(context.domain).domain);
    const { state } = await deps.hypervisor.status(id);
    if (state === "suspended" && !(await this.#pause.staysPaused(source))) await deps.hypervisor.resume(id);
  }

  /** Ends the frozen guest that stayed here, once the VM runs at the destination. */
  async destroyRemains(): Promise<void> {
    const { context, deps } = this.#run;
    const stream = this.#stream;
    this.#stream = undefined;
    stream?.relay.stop();
    this.#stopWatchingEdits?.();
    this.#tags.end();
    deps.keptMemory.left(context.domain.id);
    try {
      void this.#file?.close().then(() => deps.keptMemory.giveWay());
      await stream?.source.cancel().catch(() => undefined);
      // Do not wait for the close: it takes round trips, and the migration ends only when the guest is gone.
      void this.disconnect();
      await deps.hypervisor.destroy(context.domain.id);
      this.#lateEdit = deps.hypervisor.manager?.takeLateEdit(unpacked(context.domain).domain.config);
    } catch (error) {
      const facts = { migration: context.migration, reason: messageOf(error) };
      deps.log.error("the paused guest that a migration left on this host could not be removed", facts);
    }
  }

  /** Call this after each step of the migration's state machine. */
  observe({ phase }: SourceState): void {
    // Connect while the disk is copied, because that takes several round trips. The memory of an idle guest is read
    // sooner, and the frozen guest would wait for the connection. If it was lost meanwhile, connect again.
    const isPrecopyOver = phase === "memory-copy" && this.#lastPhase === "pre-copy";
    if (isPrecopyOver || (phase === "pre-copy" && this.#lastPhase !== "pre-copy")) this.#dial.begin();
    this.#lastPhase = phase;
    if (phase !== "freezing" && phase !== "preparing") this.#standstill.end();
  }

  /** Closes the connection for the memory. The stream waits until `connect` opens the next one. */
  async disconnect(): Promise<void> {
    void this.#stream?.judge.rest();
    this.#stream?.gauge.interrupted();
    this.#dial.drop();
    await this.#connection?.close();
  }

  async stop(): Promise<void> {
    await this.disconnect();
    this.#stream?.relay.stop();
    await this.#file?.close();
  }

  get #isSlow(): boolean {
    return isSlow(this.#link.pace, this.#run.limiter);
  }

  /** Returns the function that says for one stream whether to cache pages and to send their changes. */
  #choiceOfChanges({ sendsChanges = false }: OutgoingMemory): (resentBytes: number) => boolean {
    const { limiter, packer, deps } = this.#run;
    const choice = new ChangesChoice({
      hypervisorCompares: sendsChanges,
      pace: () => packer.paceOf(paceFrom(this.#connection?.pace(), this.#link.connection?.pace())),
      limiter,
      takenPerSecond: () => this.#stream?.gauge.bytesIn(1000) ?? Number.POSITIVE_INFINITY,
      isPauseTooLong: () => (this.#stream?.judge.progress()?.pauseMs ?? 0) > this.#rules.goalMs,
      nowMs: () => deps.clock.nowMs(),
    });
    return (resentBytes) =>
      this.#hasMemoryForChanges && this.#link.has("page-changes") && choice.wantsChanges(resentBytes);
  }

  /** Deletes the file with the VM's memory: the VM stays here. */
  async #dropFile(): Promise<void> {
    const file = this.#file;
    this.#file = undefined;
    await file?.close();
    const { context, deps } = this.#run;
    await deps.keptMemory.forget(context.domain.id);
  }
}

const FLUSH_EVERY_MS = 5;
/**
 * The pause between flushes grows to this fraction of the time since the freeze was requested. On Xen a freeze can take
 * long, because memory is still being copied.
 */
const PART = 1 / 32;

/**
 * Flushes the disks before a freeze. The hypervisor flushes them again when it has frozen the VM, and the guest waits
 * for whatever is left to flush then. An error here is ignored: the flush after the freeze meets it again and reports
 * it.
 */
export class FlushAhead {
  readonly #flush: () => Promise<void>;
  #flushing: Promise<void> | undefined;
  #hasFailed = false;

  constructor(flush: () => Promise<void>) {
    this.#flush = flush;
  }

  /** Flushes once, or joins a flush in progress. Called after every pass over the guest's memory. */
  once(): Promise<void> {
    if (this.#hasFailed) return Promise.resolve();
    this.#flushing ??= this.#flush().then(
      () => void (this.#flushing = undefined),
      () => void (this.#hasFailed = true),
    );
    return this.#flushing;
  }

  /** Flushes repeatedly until `frozen` settles or the signal aborts. */
  async until(frozen: Promise<unknown>, signal: AbortSignal): Promise<void> {
    let isOver = false;
    const over = (): void => void (isOver = true);
    frozen.then(over, over);
    const sinceMs = performance.now();
    while (!isOver && !this.#hasFailed && !signal.aborted) {
      await this.once();
      await wait(Math.max(FLUSH_EVERY_MS, (performance.now() - sinceMs) * PART), signal);
    }
  }
}

/**
 * Runs the hook `pre-freeze` once in a migration, as soon as little memory is left to copy. Until the hook has ended,
 * the VM is not frozen: each pass over its memory is reported as if much were left. The guest runs on, and so does the
 * copying of its writes.
 */
export class PreFreeze {
  readonly #run: () => Promise<void>;
  readonly #tell: (converged: boolean) => void;
  #hook: "due" | "running" | "done" = "due";
  #hasConverged = false;

  constructor({ run, tell }: { run(): Promise<void>; tell(converged: boolean): void }) {
    this.#run = run;
    this.#tell = tell;
  }

  /** Call this after each pass over the guest's memory. `converged`: little memory is left to copy. */
  passed(converged: boolean): void {
    this.#hasConverged = converged;
    this.#tell(converged && this.#hook === "done");
    if (!converged || this.#hook !== "due") return;
    this.#hook = "running";
    const done = (): void => {
      this.#hook = "done";
      // Report the last pass again now: if the guest is idle, no further pass may follow.
      this.#tell(this.#hasConverged);
    };
    void this.#run().then(done, done);
  }
}
