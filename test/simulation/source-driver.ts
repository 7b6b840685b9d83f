/**
 * Runs the source's state machine in the simulation: performs its effects with simulated parts, and reports events to
 * it. It follows the rules of the real driver (node/data/migration). Events are handled one at a time, and effects
 * are performed in order. An effect that takes long only starts the work, and a later event reports the result; only
 * `persist` is awaited. The only decision that this driver makes itself is when a session ends.
 */

import { CarriedBlocks } from "../../node/data/migration/source/carried-blocks.ts";
import { LastWrites } from "../../node/data/migration/source/last-writes.ts";
import { splitRuns } from "../../node/data/transfer/block-runs.ts";
import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import type {
  BlocksPurpose,
  DestinationMessage,
  HostId,
  MigrationId,
  SourceMessage,
} from "../../protocol/messages.ts";
import {
  isBeforeHandover,
  type SourceContext,
  type SourceEffect,
  type SourceEvent,
  type SourceState,
  step,
} from "../../protocol/source.ts";
import { unpacked } from "../../protocol/travelling-state.ts";
import type { BlockRun } from "../../protocol/units.ts";
import type { BlockStore } from "../../storage/blocks/block-store.ts";
import { allocatedBlocks, differingDigests, digestsOf, readBlocks } from "./blocks.ts";
import type { Daemon } from "./daemon.ts";
import type { MemoryRecord, OutgoingMemory } from "./hypervisor.ts";
import { sourcePersisted } from "./journal.ts";
import { MachineDriver } from "./machine-driver.ts";
import { SourceMeter } from "./meter.ts";
import type { SessionEnd } from "./network.ts";
import { openImages } from "./vbds.ts";

export type MemoryFrame = {
  type: "records";
  attempt: number;
  offset: number;
  records: readonly MemoryRecord[];
};
export type SourceFrame = Exclude<SourceMessage, { type: "memory" }> | MemoryFrame;
export type SourceSession = SessionEnd<SourceFrame, DestinationMessage>;

/** The session that carries the memory stream, and how many records of the stream were sent on it. */
type MemoryLink = { session: SourceSession; sentTo: number };

type SendBlocks = Extract<SourceEffect, { type: "send-blocks" }>;

export type Begun = { migration: MigrationId; peer: HostId; generation: number; state: SourceState };

class HandoverRefused extends Error {}

export class SourceDriver {
  readonly daemon: Daemon;
  readonly context: SourceContext;
  readonly meter = new SourceMeter();
  readonly #machine: MachineDriver<SourceState, SourceEvent, SourceEffect>;
  #session: SourceSession | undefined;
  readonly #carried = new CarriedBlocks();
  readonly #lastWrites = new LastWrites();
  /**
   * The session on which the state machine's messages are sent. A newer session may begin while a record is being
   * written. The effects that follow this record still belong to the old session, and must not be sent on the new
   * one.
   */
  #speaking: SourceSession | undefined;
  #memory: { attempt: number; outgoing: OutgoingMemory; link: MemoryLink | undefined } | undefined;
  #freezeAttempt = 0;

  constructor(daemon: Daemon, context: SourceContext, initial: SourceState) {
    this.daemon = daemon;
    this.context = context;
    this.#machine = new MachineDriver(initial, {
      process: daemon.process,
      step: (state, event) => step(state, event, context),
      perform: (effect) => this.#perform(effect),
      changed: (before, event, after) => this.#changed(before, event, after),
      failed: (error, state) => this.#failed(error, state),
      broken: (error) => daemon.around.broken(error),
    });
  }

  get state(): SourceState {
    return this.#machine.state;
  }

  get #isOff(): boolean {
    return unpacked(this.context.domain).state === "stopped";
  }

  get hasEnded(): boolean {
    return this.state.phase === "completed" || this.state.phase === "aborted";
  }

  async start(effects: readonly SourceEffect[]): Promise<void> {
    await this.#machine.begin(effects);
    this.#keepLinked();
  }

  post(event: SourceEvent): void {
    this.#machine.post(event);
  }

  /** Opens a session with the destination whenever there is none, until the migration is over. */
  #keepLinked(): void {
    const { process, around } = this.daemon;
    if (this.hasEnded) return;
    if (this.#session === undefined) {
      const session = around.dial(this.daemon, this.context.destination, this.context.migration);
      if (session !== undefined) this.#attach(session);
    }
    process.after(process.prng.between(5, 60), () => this.#keepLinked());
  }

  #attach(session: SourceSession): void {
    this.#session = session;
    this.meter.sessionBegan();
    let turn = Promise.resolve();
    session.onMessage = (message) => {
      turn = turn.then(async () => {
        const isHeard = message.type !== "prepared" || (await this.#lastWrites.areDurable());
        if (this.#session !== session || !isHeard) return;
        this.daemon.around.log(this.#name, () => `◀ ${describe(message)}`);
        this.meter.observe(this.context, message);
        if (message.type === "stored") this.#carried.stored(message.ticket);
        this.#machine.post({ type: "received", message });
      });
    };
    session.onLost = () => {
      if (this.#session !== session) return;
      this.#session = undefined;
      if (this.#memory !== undefined) this.#memory.link = undefined;
      this.meter.sessionLost();
      this.#machine.post({ type: "peer-lost" }, () => {
        this.#speaking = undefined;
      });
    };
    this.#machine.post({ type: "connected" }, () => {
      this.#speaking = session;
    });
  }

  /** Performs an effect of the state machine. */
  #perform(effect: SourceEffect): void | Promise<void> {
    const { host } = this.daemon;
    switch (effect.type) {
      case "send":
        return this.#send(effect.message);
      case "send-blocks":
        return this.#sendBlocks(effect);
      case "start-tracking": {
        const tracker = this.#isOff ? undefined : this.daemon.around.options.tracker;
        const [vbds, isDirect] = [this.#vbds.startRounds(tracker), tracker !== undefined];
        return this.#answer({ ...effect, type: "tracking", atMs: this.#now, vbds, isDirect });
      }
      case "throttle-writes":
        // Throttling delays the answers to the guest's writes. In the simulation, these answers take a random time
        // anyway, so there is nothing to do.
        return;
      case "stop-tracking":
        return this.#vbds.stopRounds();
      case "collect-dirty": {
        const { process, around } = this.daemon;
        const maySkip = effect.isCheck === true && around.options.tracker !== undefined;
        const blocks = this.#vbds.takeRound({ isSkipped: maySkip && process.prng.chance(50) });
        return this.#answer(this.#dirty(effect.attempt, blocks));
      }
      case "switch-disks":
        return this.#later(() => this.#switchDisks(effect.attempt));
      case "scan-allocated":
        return this.#later(async () => {
          const blocks = await allocatedBlocks(this.#store(effect.vbd));
          return { ...effect, type: "allocated", blocks };
        });
      case "compare-digests":
        return this.#later(async () => {
          const ours = await digestsOf(this.#store(effect.vbd), effect);
          const differing = differingDigests(ours, effect.digests, effect.start);
          return { ...effect, type: "compared", differing };
        });
      case "begin-memory":
        return this.#beginMemory(effect.attempt);
      case "resume-memory":
        return this.#linkMemory(effect.attempt, effect.offset);
      case "forget-memory":
        return this.#forgetMemory(effect.offset);
      case "cancel-memory":
        return this.#cancelMemory();
      case "freeze-domain":
        this.#freezeAttempt = effect.attempt;
        if (this.#isOff) return this.#answer({ type: "domain-frozen", attempt: effect.attempt });
        return host.hypervisor.freeze();
      case "fence":
        return this.#later(() => this.#fence(effect.attempt));
      case "unfence":
        return this.daemon.vbds?.unfence();
      case "thaw-domain":
        this.#memory?.outgoing.thaw();
        return host.hypervisor.resume();
      case "unfreeze-domain":
        this.#cancelMemory();
        return host.hypervisor.resume();
      case "persist":
        return this.#persist(effect);
      case "forget":
        return host.journal.forget(this.daemon.process, this.context.migration);
      case "destroy-remains":
        this.#cancelMemory();
        return host.hypervisor.destroy();
      case "keep-replica":
        // Write nothing, and only let the simulation check the replica. The record which says that this copy is a
        // replica became durable with the handover, and no process has written to the copy since.
        return this.daemon.around.replicaKept(this);
      case "drop-link":
        return this.#speaking?.end();
    }
  }

  #dirty(attempt: number, blocks: readonly BlockBitmap[]): SourceEvent {
    return { type: "dirty", attempt, atMs: this.#now, carriedBlocks: this.#carried.count, blocks };
  }

  /** The switch may take longer than the whole memory. */
  async #switchDisks(attempt: number): Promise<SourceEvent | undefined> {
    const { process } = this.daemon;
    await process.sleep(process.prng.pick([0, 10, 300]));
    const { state } = this;
    if (!("trip" in state) || state.trip?.attempt !== attempt) return undefined;
    const blocks = await this.#vbds.switchDisks();
    return blocks && this.#dirty(attempt, blocks);
  }

  #send(message: Extract<SourceEffect, { type: "send" }>["message"]): void {
    this.daemon.around.log(this.#name, () => `▶ ${describe(message)}`);
    this.meter.observe(this.context, message);
    if (this.meter.violation !== undefined) this.daemon.around.wrong(this.meter.violation);
    this.#speaking?.send(message);
  }

  #sendBlocks({ ticket, purpose, vbd, runs }: SendBlocks): void {
    const session = this.#speaking;
    const { process, around } = this.daemon;
    if (purpose !== "precopy") this.#count(purpose, vbd, runs);
    const delayMsMax = purpose === "precopy" ? 0 : around.options.pushDelayMsMax;
    this.#later(async () => {
      if (delayMsMax > 0) await process.sleep(process.prng.between(0, delayMsMax));
      const isCurrent = purpose === "precopy" && session === this.#session;
      const due = isCurrent ? this.#withhold({ ticket, vbd, runs }) : runs;
      if (purpose === "precopy") this.#count(purpose, vbd, due);
      if (due.length === 0) return undefined;
      const blocks = await readBlocks(this.#store(vbd), { ticket, purpose, vbd, runs: due });
      if (!this.daemon.process.alive) return undefined;
      this.daemon.around.log(this.#name, () => `▶ ${describe(blocks)}`);
      session?.send(this.#carried.sending(blocks));
      return undefined;
    });
  }

  /** Returns the blocks that are worth sending now: those that the guest has not written since the last round. */
  #withhold({ ticket, vbd, runs }: Pick<SendBlocks, "ticket" | "vbd" | "runs">): readonly BlockRun[] {
    const round = this.daemon.vbds?.roundOf(vbd);
    if (round === undefined) return runs;
    const { inside, outside } = splitRuns(runs, round);
    if (inside.length > 0) this.#machine.post({ type: "withheld", ticket, runs: inside });
    return outside;
  }

  #count(purpose: BlocksPurpose, vbd: number, runs: readonly BlockRun[]): void {
    this.meter.sent(purpose, vbd, runs);
    if (this.meter.violation !== undefined) this.daemon.around.wrong(this.meter.violation);
  }

  async #persist({ record }: Extract<SourceEffect, { type: "persist" }>): Promise<void> {
    const { daemon } = this;
    const { host, process, around } = daemon;
    const { generation, destination: peer } = this.context;
    try {
      await host.journal.commit(
        process,
        (state) => sourcePersisted(state, { peer, generation }, record),
        () => {
          if (record.phase === "handed-over") around.handedOver(host);
        },
      );
    } catch (error) {
      if (record.phase !== "handed-over") throw error;
      // The record may have been written in an earlier session, so look into the journal.
      const stored = host.journal.state.entries.get(record.migration);
      if (stored?.record.phase !== "handed-over") throw new HandoverRefused(String(error));
    }
  }

  /**
   * Returns the store of a vbd. While this host owns the domain, this is the store that the guest uses; after the
   * handover, it is the image, which no longer changes.
   */
  #store(vbd: number): BlockStore {
    return this.daemon.vbds?.store(vbd) ?? openImages(this.daemon.vbdParts)[vbd]!;
  }

  get #vbds() {
    const { vbds } = this.daemon;
    if (vbds === undefined) throw new Error("the vbds are not this host's");
    return vbds;
  }

  /** Begins to copy the domain's memory, and to send it on the memory stream. */
  #beginMemory(attempt: number): void {
    if (this.#isOff) {
      this.#passNothing(attempt);
      return;
    }
    const { host, process, around } = this.daemon;
    const { hypervisor } = host;
    if (around.faults.hypervisorRefuses()) throw new Error("the hypervisor refuses to send");
    if (hypervisor.domain === undefined) throw new Error("the domain is gone");
    const outgoing = hypervisor.migrateOut(
      process,
      {
        produced: () => this.#pumpMemory(),
        round: (converged) => this.#machine.post({ type: "memory-pass", attempt, converged }),
        frozen: () => this.#machine.post({ type: "domain-frozen", attempt: this.#freezeAttempt }),
        ended: (memoryBytes) =>
          this.#machine.post({ type: "memory-ended", attempt: this.#freezeAttempt, memoryBytes }),
      },
      around.options.memory,
    );
    this.#memory = { attempt, outgoing, link: undefined };
    this.#linkMemory(attempt, 0);
  }

  /** A domain that is off has no memory. As with a guest's, the passes go on until the domain is handed over. */
  #passNothing(attempt: number): void {
    const { process } = this.daemon;
    process.after(process.prng.between(1, this.daemon.around.options.memory.recordMs), () => {
      const { state } = this;
      if (state.phase !== "memory-copy" && state.phase !== "freezing" && state.phase !== "preparing") return;
      if (state.memory.attempt !== attempt) return;
      if (state.phase === "memory-copy")
        this.#machine.post({ type: "memory-pass", attempt, converged: true });
      this.#passNothing(attempt);
    });
  }

  #linkMemory(attempt: number, offset: number): void {
    const memory = this.#memory;
    const session = this.#speaking;
    if (memory?.attempt !== attempt || session === undefined || session !== this.#session) return;
    memory.link = { session, sentTo: offset };
    const { migration } = this.context;
    session.send({ type: "memory-open", migration, attempt, offset }, "memory");
    this.#pumpMemory();
  }

  #pumpMemory(): void {
    const memory = this.#memory;
    const link = memory?.link;
    if (memory === undefined || link === undefined) return;
    for (; link.sentTo < memory.outgoing.length; link.sentTo++) {
      const records = [memory.outgoing.record(link.sentTo)!];
      const { attempt } = memory;
      link.session.send({ type: "records", attempt, offset: link.sentTo, records }, "memory");
    }
  }

  #forgetMemory(offset: number): void {
    this.#memory?.outgoing.forget(offset);
  }

  #cancelMemory(): void {
    this.#memory?.outgoing.cancel();
    this.#memory = undefined;
  }

  /** Reports an event to the state machine after a random delay. */
  #answer(event: SourceEvent): void {
    this.daemon.process.after(this.daemon.around.faults.answerMs(), () => this.#machine.post(event));
  }

  async #fence(attempt: number): Promise<SourceEvent> {
    const { dirty, written, durable } = await this.#vbds.fence();
    this.#lastWrites.fenced(durable);
    if (this.#isOff) this.#answer({ type: "memory-ended", attempt, memoryBytes: 0 });
    this.#later(() => durable.then(() => undefined));
    return { type: "fenced", attempt, dirty, written };
  }

  #later(work: () => Promise<SourceEvent | undefined>): void {
    work().then(
      (event) => {
        if (event !== undefined) this.#answer(event);
      },
      (error: unknown) => {
        if (this.daemon.process.alive) this.#machine.post({ type: "failed", reason: String(error) });
      },
    );
  }

  #changed(before: SourceState, event: SourceEvent, after: SourceState): void {
    const { around } = this.daemon;
    if (after.phase === "aborted") around.aborted();
    if (before.phase !== after.phase) {
      around.log(this.#name, () => `${before.phase} ── ${nameOf(event)} ──▶ ${after.phase}`);
    }
  }

  /**
   * Before the handover an error ends the attempt. After it, an error ends the session, and the next one continues.
   */
  #failed(error: unknown, state: SourceState): SourceEvent | undefined {
    if (error instanceof HandoverRefused) return { type: "not-handed-over", reason: error.message };
    if (isBeforeHandover(state)) return { type: "failed", reason: String(error) };
    this.#session?.end();
    return undefined;
  }

  get #now(): number {
    return this.daemon.process.clock.now;
  }

  get #name(): string {
    return `${this.daemon.host.name} source ${this.context.migration}`;
  }
}

export function describe(message: SourceMessage | DestinationMessage): string {
  switch (message.type) {
    case "blocks": {
      const blocks = [...message.runs, ...message.zeroes].map(({ start, count }) => `${start}+${count}`);
      return `blocks ${message.purpose} #${message.ticket} vbd ${message.vbd}: ${blocks.join(" ")}`;
    }
    case "stored":
      return `stored #${message.ticket}`;
    case "pull":
      return `pull vbd ${message.vbd}: ${message.runs.map(({ start, count }) => `${start}+${count}`).join(" ")}`;
    case "resumed":
      return `resumed, missing ${message.missing.map(({ population }) => population).join(", ")}`;
    case "prepare":
      return `prepare #${message.attempt}, missing ${message.missing.map(({ population }) => population).join(", ")}`;
    case "ladder":
      return `ladder ${message.choices.map(({ rung }) => rung).join(", ")}`;
    case "accept":
      return `accept ${message.session}: ${message.copies.map((copy) => copy.kind).join(", ")}`;
    case "refuse":
    case "failed":
      return `${message.type} ${message.code}: ${message.reason}`;
    case "abort":
      return `abort: ${message.reason}`;
    default:
      return "attempt" in message ? `${message.type} #${message.attempt}` : message.type;
  }
}

export function nameOf(event: { type: string; message?: { type: string } }): string {
  return event.type === "received" ? `received ${event.message?.type}` : event.type;
}
