/**
 * Limits how many blocks are on their way after the handover. A guest's read of a missing block waits behind them, so
 * there should be only as many as keep the link and the destination busy.
 *
 * The limit adapts to the latency from sending blocks until the destination has stored them. If all recent messages
 * take clearly longer than the fastest one did, too many are queued somewhere.
 */

import { BLOCKS_PER_MESSAGE_MAX } from "../../../../protocol/limits.ts";
import type { Clock } from "../../../system/clock.ts";

/**
 * The allowed queueing delay: `QUEUE_MS`, or `QUEUE_SHARE` of the lowest latency if that is more. A guest's read waits
 * for about as long.
 */
const QUEUE_MS = 25;
const QUEUE_SHARE = 0.5;
/** The limit is enough for at least this many messages, so that the next ones are on their way while one is stored. */
const MESSAGES = 4;
/** With fewer blocks, a message would compress badly. */
const MESSAGE_BLOCKS_MIN = 16;
/** At least two messages: one that is stored, and one on its way. */
const BLOCKS_MIN = 2 * MESSAGE_BLOCKS_MIN;

export class PushWindow {
  readonly #clock: Clock;
  readonly #blocksMax: number;
  #blocks = BLOCKS_MIN;
  #fastestMs = Number.POSITIVE_INFINITY;
  readonly #sentAtMs = new Map<number, number>();
  #lastTicket = 0;
  /**
   * The messages sent since the limit last changed: the first one's ticket, how many were stored, and their lowest
   * latency.
   */
  #round = { firstTicket: 0, stored: 0, fastestMs: Number.POSITIVE_INFINITY };

  constructor(clock: Clock, blocksMax: number) {
    this.#clock = clock;
    this.#blocksMax = blocksMax;
  }

  /** At most this many blocks may be sent and not yet stored. */
  get inFlightBlocksMax(): number {
    return Math.min(this.#blocksMax, Math.round(this.#blocks));
  }

  get messageBlocksMax(): number {
    const blocks = Math.floor(this.inFlightBlocksMax / MESSAGES);
    return Math.min(BLOCKS_PER_MESSAGE_MAX, Math.max(MESSAGE_BLOCKS_MIN, blocks));
  }

  sent(ticket: number): void {
    this.#sentAtMs.set(ticket, this.#clock.nowMs());
    this.#lastTicket = ticket;
  }

  stored(ticket: number): void {
    const sentAtMs = this.#sentAtMs.get(ticket);
    if (sentAtMs === undefined) return;
    this.#sentAtMs.delete(ticket);
    const tookMs = this.#clock.nowMs() - sentAtMs;
    this.#fastestMs = Math.min(this.#fastestMs, tookMs);
    const round = this.#round;
    if (ticket < round.firstTicket) return;
    round.stored += 1;
    round.fastestMs = Math.min(round.fastestMs, tookMs);
    if (round.stored === MESSAGES) this.#adapt(round.fastestMs);
  }

  /** Call this when the link was lost: blocks that were on their way are not stored any more. */
  restart(): void {
    this.#sentAtMs.clear();
    this.#measureAgain();
  }

  #adapt(tookMs: number): void {
    const queueMs = Math.max(QUEUE_MS, this.#fastestMs * QUEUE_SHARE);
    const isQueueShort = tookMs < this.#fastestMs + queueMs / 4;
    const change = isQueueShort ? 2 : Math.max(0.5, (this.#fastestMs + queueMs) / tookMs);
    // At the smallest limit, queueing cannot explain the delay: the link or the disk has become slower.
    if (change < 1 && this.#blocks <= BLOCKS_MIN) {
      this.#measureAgain();
      return;
    }
    const blocks = this.#blocks * change;
    this.#blocks = Math.min(this.#blocksMax, Math.max(BLOCKS_MIN, blocks));
    this.#beginRound();
  }

  #measureAgain(): void {
    this.#blocks = BLOCKS_MIN;
    this.#fastestMs = Number.POSITIVE_INFINITY;
    this.#beginRound();
  }

  #beginRound(): void {
    this.#round = { firstTicket: this.#lastTicket + 1, stored: 0, fastestMs: Number.POSITIVE_INFINITY };
  }
}
