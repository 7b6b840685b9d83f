/**
 * The source's record of which blocks it still has to send, and which are in flight. A block's bit is cleared when the
 * block is handed out for sending, before its contents are read, so a later guest write marks it again (architecture.md
 * rule 1).
 *
 * Blocks are sent in batches, called shipments. The destination acknowledges each shipment by its number, the ticket.
 * If the link is lost, the blocks of all unacknowledged shipments have to be sent again.
 */

import { BlockBitmap } from "./block-bitmap.ts";
import { assert } from "./errors.ts";
import { BLOCKS_PER_MESSAGE_MAX } from "./limits.ts";
import type { VbdIndex } from "./messages.ts";
import type { BlockIndex, BlockRun } from "./units.ts";

export type Shipment = { ticket: number; vbd: VbdIndex; runs: readonly BlockRun[]; urgent: boolean };

export class BlockSender {
  readonly blockCounts: readonly number[];
  /** The blocks that still have to be sent, per disk. */
  readonly toSend: readonly BlockBitmap[];
  /** The part of `toSend` that a guest at the destination waits for. */
  readonly #urgent: readonly BlockBitmap[];
  /** `#sentTimes[n][vbd]`: blocks that were sent more than `n` times. */
  readonly #sentTimes: readonly (readonly BlockBitmap[])[];
  readonly #inFlight = new Map<number, Shipment>();
  /**
   * The blocks of the batches in `#inFlight`, per disk. If the guest rewrites such a block, it is sent again only after
   * the acknowledgement; otherwise the old copy could arrive after the new one.
   */
  readonly #onTheWay: readonly BlockBitmap[];
  /** Blocks that were sent, and that the guest is not known to have written since. */
  readonly #upToDate: readonly BlockBitmap[];
  #inFlightBlocks = 0;
  #nextTicket = 1;
  #cursor: { vbd: VbdIndex; block: BlockIndex } = { vbd: 0, block: 0 };
  /** How many blocks were sent so far. A block that was sent twice counts twice. */
  sentBlocks = 0;
  /** How often the guest wrote to a block after it was sent, so that it has to be sent again. */
  sentInVain = 0;
  /** How many blocks were not sent when their turn came, because the guest had written them again. */
  skippedBlocks = 0;

  constructor(blockCounts: readonly number[], { hotSendsMax }: { hotSendsMax: number }) {
    const empty = (): BlockBitmap[] => blockCounts.map((count) => new BlockBitmap(count));
    this.blockCounts = blockCounts;
    this.toSend = empty();
    this.#urgent = empty();
    this.#onTheWay = empty();
    this.#upToDate = empty();
    this.#sentTimes = Array.from({ length: Math.max(1, hotSendsMax) }, empty);
  }

  /** Returns an independent copy. The model checker (a test) needs it to try different events from one state. */
  clone(): BlockSender {
    const copy = new BlockSender(this.blockCounts, { hotSendsMax: this.#sentTimes.length });
    const layers = [
      [this.toSend, copy.toSend],
      [this.#urgent, copy.#urgent],
      [this.#onTheWay, copy.#onTheWay],
      [this.#upToDate, copy.#upToDate],
      ...this.#sentTimes.map((layer, times) => [layer, copy.#sentTimes[times]!] as const),
    ] as const;
    for (const [from, to] of layers) for (const [vbd, bitmap] of from.entries()) to[vbd]!.union(bitmap);
    for (const [ticket, shipment] of this.#inFlight) copy.#inFlight.set(ticket, shipment);
    copy.#inFlightBlocks = this.#inFlightBlocks;
    copy.#nextTicket = this.#nextTicket;
    copy.#cursor = this.#cursor;
    copy.sentBlocks = this.sentBlocks;
    copy.sentInVain = this.sentInVain;
    copy.skippedBlocks = this.skippedBlocks;
    return copy;
  }

  /** Returns the state without statistics, so that the model checker (a test) can compare states. */
  snapshot(): unknown {
    const { toSend } = this;
    return [
      toSend,
      this.#urgent,
      this.#onTheWay,
      this.#sentTimes,
      [...this.#inFlight.values()],
      this.#cursor,
    ];
  }

  get inFlightBlocks(): number {
    return this.#inFlightBlocks;
  }

  get remainingBlocks(): number {
    return this.toSend.reduce((sum, bitmap) => sum + bitmap.population, 0);
  }

  /** Whether every block was sent and acknowledged. */
  get isIdle(): boolean {
    return this.#inFlight.size === 0 && this.remainingBlocks === 0;
  }

  get hasInFlight(): boolean {
    return this.#inFlight.size > 0;
  }

  /** How many different blocks were sent at least once. */
  get distinctBlocks(): number {
    return this.#sentTimes[0]!.reduce((sum, bitmap) => sum + bitmap.population, 0);
  }

  /** How many blocks are up to date at the destination, counting those that are in flight. */
  get upToDateBlocks(): number {
    return this.#upToDate.reduce((sum, bitmap) => sum + bitmap.population, 0);
  }

  add(blocks: readonly BlockBitmap[]): void {
    assert(blocks.length === this.toSend.length);
    for (const [vbd, bitmap] of blocks.entries()) this.toSend[vbd]!.union(bitmap);
  }

  /**
   * Postpones the blocks that the guest has just written: removes them from `toSend`. The caller adds them again later,
   * when the guest may have stopped writing to them.
   */
  putOff(written: readonly BlockBitmap[]): void {
    for (const [vbd, bitmap] of written.entries()) {
      const upToDate = this.#upToDate[vbd]!;
      const before = upToDate.population;
      upToDate.subtract(bitmap);
      this.sentInVain += before - upToDate.population;
      const toSend = this.toSend[vbd]!;
      const toSendBefore = toSend.population;
      toSend.subtract(bitmap);
      this.skippedBlocks += toSendBefore - toSend.population;
    }
  }

  /** Makes sending continue far from the guest's writes: in the middle of the longest gap between `written` blocks. */
  moveAwayFrom(written: readonly BlockBitmap[]): void {
    let longest = 0;
    for (const [vbd, bitmap] of written.entries()) {
      const blockCount = this.blockCounts[vbd]!;
      let start = 0;
      for (const run of [...bitmap.runs(), { start: blockCount, count: 0 }]) {
        const length = run.start - start;
        if (length > longest) {
          longest = length;
          this.#cursor = { vbd, block: start + Math.floor(length / 2) };
        }
        start = run.start + run.count;
      }
    }
  }

  /**
   * Takes blocks out of a batch, because the guest has written them again before they were read. The caller learns of
   * them again with the guest's other writes. Returns false if no batch with this ticket was in flight.
   */
  withhold(ticket: number, runs: readonly BlockRun[]): boolean {
    const shipment = this.#inFlight.get(ticket);
    if (shipment === undefined) return false;
    const { vbd } = shipment;
    const left = new BlockBitmap(this.blockCounts[vbd]!);
    for (const { start, count } of shipment.runs) left.addRange(start, count);
    for (const { start, count } of runs) {
      left.deleteRange(start, count);
      this.#onTheWay[vbd]!.deleteRange(start, count);
      this.#forgetSend(vbd, { start, count });
    }
    this.#inFlightBlocks -= countOf(runs);
    this.sentBlocks -= countOf(runs);
    this.skippedBlocks += countOf(runs);
    if (left.population === 0) this.#inFlight.delete(ticket);
    else this.#inFlight.set(ticket, { ...shipment, runs: [...left.runs()] });
    return true;
  }

  /** Returns the blocks of `dirty` that are rewritten too often to be worth resending before the freeze. */
  hot(dirty: readonly BlockBitmap[]): readonly BlockBitmap[] {
    const often = this.#sentTimes[this.#sentTimes.length - 1]!;
    return dirty.map((bitmap, vbd) => {
      const hot = bitmap.clone();
      hot.intersect(often[vbd]!);
      return hot;
    });
  }

  /**
   * Begins again with the blocks that the destination reports as missing. Our own record does not count, because
   * after a lost link we do not know which blocks arrived.
   */
  restart(blocks: readonly BlockBitmap[]): void {
    for (const [vbd, bitmap] of blocks.entries()) {
      this.toSend[vbd]!.clear();
      this.toSend[vbd]!.union(bitmap);
      this.#urgent[vbd]!.clear();
    }
    this.#landAll();
  }

  /**
   * Marks `runs` to be sent first, because the guest at the destination waits for them. Skips blocks that were sent
   * already: they are in flight, or will be reported as missing if the link is lost.
   */
  hurry(vbd: VbdIndex, runs: readonly BlockRun[]): void {
    for (const run of runs) {
      for (let block = run.start; block < run.start + run.count; block++) {
        if (this.toSend[vbd]!.has(block)) this.#urgent[vbd]!.add(block);
      }
      // A guest that reads one block often reads the next ones too, so continue sending from there (as Hines and
      // Gopalan propose for post-copy migration).
      this.#cursor = { vbd, block: run.start + run.count };
    }
  }

  /**
   * Returns batches of blocks to send now, until `inFlightBlocksMax` blocks are unacknowledged. Blocks that a guest
   * waits for go first and may use twice that limit, so that they need not wait for acknowledgements of other blocks. A
   * batch has at most `messageBlocksMax` blocks.
   *
   * The other blocks wait until there is room for a whole message, or for a quarter of the limit. Otherwise each small
   * acknowledgement would release a small message, and soon all messages would be small.
   */
  take(inFlightBlocksMax: number, messageBlocksMax: number = BLOCKS_PER_MESSAGE_MAX): Shipment[] {
    const shipments: Shipment[] = [];
    while (this.#inFlightBlocks < 2 * inFlightBlocksMax) {
      const shipment = this.#takeUrgent();
      if (shipment === undefined) break;
      shipments.push(shipment);
    }
    const roomMin = Math.min(messageBlocksMax, Math.ceil(inFlightBlocksMax / 4));
    while (this.#inFlightBlocks + roomMin <= inFlightBlocksMax) {
      const allowance = inFlightBlocksMax - this.#inFlightBlocks;
      const shipment = this.#takeNext(Math.min(allowance, messageBlocksMax));
      if (shipment === undefined) break;
      shipments.push(shipment);
    }
    return shipments;
  }

  /** Returns batches of the blocks that are both in `blocks` and in `toSend`. No other batch may be in flight. */
  takeAmong(blocks: readonly BlockBitmap[]): Shipment[] {
    const shipments: Shipment[] = [];
    for (const [vbd, among] of blocks.entries()) {
      const due = this.toSend[vbd]!.clone();
      due.intersect(among);
      for (let run = due.nextRun(0, BLOCKS_PER_MESSAGE_MAX); run !== undefined; ) {
        shipments.push(this.#ship(vbd, [run], false));
        run = due.nextRun(run.start + run.count, BLOCKS_PER_MESSAGE_MAX);
      }
    }
    return shipments;
  }

  /** Notes that the destination has stored a batch. Returns false if no batch with this ticket was in flight. */
  acknowledge(ticket: number): boolean {
    const shipment = this.#inFlight.get(ticket);
    if (shipment === undefined) return false;
    this.#inFlight.delete(ticket);
    this.#inFlightBlocks -= countOf(shipment.runs);
    for (const { start, count } of shipment.runs) this.#onTheWay[shipment.vbd]!.deleteRange(start, count);
    return true;
  }

  /** Call this when the link is lost. Requeues all unacknowledged blocks, as if they had never been sent. */
  takeBack(): void {
    for (const { vbd, runs } of this.#inFlight.values()) {
      for (const { start, count } of runs) {
        this.toSend[vbd]!.addRange(start, count);
        this.#forgetSend(vbd, { start, count });
      }
    }
    this.#landAll();
  }

  #landAll(): void {
    this.#inFlight.clear();
    this.#inFlightBlocks = 0;
    for (const bitmap of this.#onTheWay) bitmap.clear();
  }

  #takeUrgent(): Shipment | undefined {
    for (const [vbd, urgent] of this.#urgent.entries()) {
      const run = urgent.nextRun(0, BLOCKS_PER_MESSAGE_MAX);
      if (run !== undefined) return this.#ship(vbd, [run], true);
    }
    return undefined;
  }

  /**
   * Returns the next batch of blocks that no guest waits for. It begins where the last one ended, and goes through all
   * disks.
   */
  #takeNext(allowance: number): Shipment | undefined {
    for (let turn = 0; turn <= this.toSend.length; turn++) {
      const vbd = (this.#cursor.vbd + turn) % this.toSend.length;
      const from = turn === 0 ? this.#cursor.block : 0;
      const runs = this.#gather(vbd, from, allowance);
      if (runs.length === 0) continue;
      const last = runs[runs.length - 1]!;
      this.#cursor = { vbd, block: last.start + last.count };
      return this.#ship(vbd, runs, false);
    }
    return undefined;
  }

  #gather(vbd: VbdIndex, from: BlockIndex, blocksMax: number): BlockRun[] {
    const runs: BlockRun[] = [];
    let left = blocksMax;
    let next = from;
    while (left > 0 && next < this.blockCounts[vbd]!) {
      const run = this.toSend[vbd]!.nextRun(next, left);
      if (run === undefined) break;
      const end = run.start + run.count;
      const count = (this.#onTheWay[vbd]!.next(run.start, end) ?? end) - run.start;
      if (count > 0) runs.push({ start: run.start, count });
      left -= count;
      next = run.start + Math.max(1, count);
    }
    return runs;
  }

  #ship(vbd: VbdIndex, runs: readonly BlockRun[], urgent: boolean): Shipment {
    for (const { start, count } of runs) {
      this.toSend[vbd]!.deleteRange(start, count);
      this.#urgent[vbd]!.deleteRange(start, count);
      this.#onTheWay[vbd]!.addRange(start, count);
      this.#upToDate[vbd]!.addRange(start, count);
      this.#countSend(vbd, { start, count });
    }
    const shipment = { ticket: this.#nextTicket++, vbd, runs, urgent };
    this.#inFlight.set(shipment.ticket, shipment);
    this.#inFlightBlocks += countOf(runs);
    this.sentBlocks += countOf(runs);
    return shipment;
  }

  /** Adds one to the count of sends (`#sentTimes`) of each block in the run. */
  #countSend(vbd: VbdIndex, run: BlockRun): void {
    for (let times = this.#sentTimes.length - 1; times > 0; times--) {
      const layer = this.#sentTimes[times]![vbd]!;
      for (const { start, count } of partsIn(this.#sentTimes[times - 1]![vbd]!, run))
        layer.addRange(start, count);
    }
    this.#sentTimes[0]![vbd]!.addRange(run.start, run.count);
  }

  /** Undoes `#countSend`. */
  #forgetSend(vbd: VbdIndex, run: BlockRun): void {
    this.#upToDate[vbd]!.deleteRange(run.start, run.count);
    for (const [times, layer] of this.#sentTimes.entries()) {
      layer[vbd]!.deleteRange(run.start, run.count);
      const next = this.#sentTimes[times + 1]?.[vbd];
      if (next === undefined) continue;
      for (const { start, count } of partsIn(next, run)) layer[vbd]!.addRange(start, count);
    }
  }
}

/** Returns the parts of `run` that are in `blocks`. */
function partsIn(blocks: BlockBitmap, run: BlockRun): BlockRun[] {
  const end = run.start + run.count;
  const parts: BlockRun[] = [];
  for (let from = run.start; from < end; ) {
    const part = blocks.nextRun(from, end - from, end);
    if (part === undefined) break;
    const count = Math.min(part.count, end - part.start);
    parts.push({ start: part.start, count });
    from = part.start + count;
  }
  return parts;
}

export function countOf(runs: readonly BlockRun[]): number {
  return runs.reduce((sum, run) => sum + run.count, 0);
}
