/**
 * Plays a first migration of a guest that writes to its disk, with the source's real state machine and in simulated time.
 * Shows how much of the disk is sent more than once, without a network, a hypervisor or a clock.
 */

import { blocksIn } from "../../node/data/transfer/block-runs.ts";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { GenerationLog } from "../../protocol/generation-log.ts";
import {
  type SourceContext,
  type SourceEffect,
  type SourceEvent,
  type SourceState,
  start,
  step,
} from "../../protocol/source.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";

export const BLOCK_COUNT = 8192;
/** The link carries one block with contents in a millisecond, so a full disk takes 8 seconds. A zero block takes this long. */
const ZERO_BLOCK_MS = 0.05;
const MEMORY_MS = 500;

export type Guest = {
  /** How many blocks the guest writes in a millisecond. */
  rate: number;
  /** Returns the block of write number `index`. */
  write(index: number): number;
  /** Whether a block has only zeroes until the guest writes it. Without this function, no block has. */
  isZero?(block: number): boolean;
};

export type Outcome = {
  /** How many blocks were sent, before and after the handover, divided by the number of the disk's blocks. */
  sent: number;
  /** The part of the disk that was missing when the guest was frozen. */
  left: number;
};

type Limits = Pick<SourceContext, "sentInVainMax" | "leftSecondsMax">;

export function migrate(guest: Guest, limits: Limits): Outcome {
  return new Play(guest, limits).run();
}

type Shipment = { ticket: number; blocks: number[] };

class Play {
  readonly #guest: Guest;
  readonly #context: SourceContext;
  #state: SourceState;
  readonly #events: SourceEvent[] = [];
  readonly #shipments: Shipment[] = [];
  /** How often each block was written, at the source and in the copy that the destination has. */
  readonly #written = new Uint32Array(BLOCK_COUNT).fill(1);
  readonly #arrived = new Uint32Array(BLOCK_COUNT);
  #round = new BlockBitmap(BLOCK_COUNT);
  #nowMs = 0;
  #writes = 0;
  #sent = 0;
  #carried = 0;
  #memoryEndsAtMs = Number.POSITIVE_INFINITY;
  #missing: BlockBitmap | undefined;

  constructor(guest: Guest, limits: Limits) {
    this.#guest = guest;
    const vbds = [{ name: "root", sizeBytes: BLOCK_COUNT * BLOCK_SIZE_BYTES }];
    this.#context = {
      migration: "m",
      destination: "B",
      dataBytes: 0,
      generation: 1,
      replicas: [],
      domain: { id: "d", name: "d", hypervisor: "h", memoryBytes: 1, config: "", vbds },
      log: GenerationLog.of([BLOCK_COUNT], []),
      inFlightBlocksMax: 256,
      iterationsMax: 30,
      totalSentFactorMax: 3,
      remainingBlocksToFreeze: 64,
      hotSendsMax: 3,
      ...limits,
    };
    const [state, effects] = start(this.#context);
    this.#state = state;
    this.#perform(effects);
  }

  run(): Outcome {
    const accept = { type: "accept", version: 1, session: "s", copies: [{ kind: "none" }], memoryTaken: 0 };
    this.#events.push({ type: "connected" }, { type: "received", message: accept as never });
    while (this.#missing === undefined) {
      this.#nowMs += 1;
      for (; this.#writes < this.#guest.rate * this.#nowMs; this.#writes++) this.#write();
      for (let leftMs = 1; leftMs > 0; ) leftMs -= this.#sendOne();
      if (this.#nowMs >= this.#memoryEndsAtMs) {
        this.#memoryEndsAtMs = this.#nowMs + 1;
        this.#events.push({ type: "memory-pass", attempt: 1, converged: true });
      }
      for (let event = this.#events.shift(); event !== undefined; event = this.#events.shift()) {
        const [state, effects] = step(this.#state, event, this.#context);
        this.#state = state;
        this.#perform(effects);
      }
    }
    const left = this.#missing.population;
    return { sent: (this.#sent + left) / BLOCK_COUNT, left: left / BLOCK_COUNT };
  }

  #write(): void {
    const block = this.#guest.write(this.#writes) % BLOCK_COUNT;
    this.#written[block]! += 1;
    this.#round.add(block);
  }

  /** Sends the next block, if there is one. Returns how many milliseconds the link was busy or idle. */
  #sendOne(): number {
    const [shipment] = this.#shipments;
    const block = shipment?.blocks.shift();
    if (shipment === undefined || block === undefined) return 1;
    const isZero = this.#written[block] === 1 && this.#guest.isZero?.(block) === true;
    this.#sent += 1;
    if (!isZero) this.#carried += 1;
    this.#arrived[block] = this.#written[block]!;
    if (shipment.blocks.length === 0) {
      this.#shipments.shift();
      this.#events.push({ type: "received", message: { type: "stored", ticket: shipment.ticket } });
    }
    return isZero ? ZERO_BLOCK_MS : 1;
  }

  #perform(effects: readonly SourceEffect[]): void {
    for (const effect of effects) this.#answer(effect);
  }

  #answer(effect: SourceEffect): void {
    const atMs = this.#nowMs;
    switch (effect.type) {
      case "start-tracking": {
        const vbds = [{ written: new BlockBitmap(BLOCK_COUNT) }];
        this.#events.push({ type: "tracking", attempt: effect.attempt, atMs, vbds });
        return;
      }
      case "scan-allocated":
        this.#events.push({ ...effect, type: "allocated", blocks: BlockBitmap.full(BLOCK_COUNT) });
        return;
      case "send-blocks":
        this.#shipments.push({ ticket: effect.ticket, blocks: blocksIn(effect.runs) });
        return;
      case "collect-dirty": {
        const { attempt } = effect;
        const blocks = [this.#takeRound()];
        this.#events.push({ type: "dirty", attempt, atMs, carriedBlocks: this.#carried, blocks });
        return;
      }
      case "begin-memory":
        this.#memoryEndsAtMs = atMs + MEMORY_MS;
        return;
      case "freeze-domain":
        this.#events.push({ type: "domain-frozen", attempt: effect.attempt });
        return;
      case "fence": {
        const written = [new BlockBitmap(BLOCK_COUNT)];
        this.#events.push({ type: "fenced", attempt: effect.attempt, dirty: [this.#takeRound()], written });
        return;
      }
      case "send":
        if (effect.message.type === "memory-begin")
          this.#events.push({ type: "received", message: { type: "memory-ready", attempt: 1 } });
        if (effect.message.type === "prepare") this.#freeze(effect.message.missing[0]!);
    }
  }

  #takeRound(): BlockBitmap {
    const round = this.#round;
    this.#round = new BlockBitmap(BLOCK_COUNT);
    return round;
  }

  /** Checks that every block whose last write has not arrived is reported as missing. */
  #freeze(missing: BlockBitmap): void {
    for (let block = 0; block < BLOCK_COUNT; block++) {
      if (this.#arrived[block] !== this.#written[block] && !missing.has(block))
        throw new Error(`the last write to block ${block} is lost`);
    }
    this.#missing = missing;
  }
}
