/** Notes what each pass over the disk has sent, and what the guest wrote meanwhile. */

import type { SourceState } from "../../../../protocol/source.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import type { Pass } from "../../../contract/api.ts";

/**
 * At most this many passes are kept. Usually there are few, because pre-copy ends with a pass that takes longer than
 * the one before it. But if the destination is lost, the passes begin again.
 */
const PASSES_MAX = 50;

/** A point in time, and the bytes of the disk that had been sent by then. */
type Moment = { atMs: number; sentBytes: number };

export class DiskPasses {
  readonly #ended: (Pass & { iteration: number })[] = [];
  #iteration = 0;
  #isWithMemory = false;
  /**
   * When the present round began, and how much had been sent by then. A round is the time between two queries of the
   * blocks that the guest has written.
   */
  #round: Moment | undefined;

  /** Call this after each step of the state machine. */
  observe(state: SourceState, now: () => Moment): void {
    if (state.phase !== "pre-copy" && state.phase !== "memory-copy") return;
    this.#iteration = state.trip.iteration;
    this.#isWithMemory = state.phase === "memory-copy";
    this.#round ??= now();
  }

  /**
   * Call this at the end of a round, in which the guest wrote `blocks` blocks. A pass over the disk has several rounds
   * if it is long, or if the memory is sent meanwhile.
   */
  endRound(blocks: number, now: Moment): void {
    if (this.#round === undefined) return;
    const last = this.#ended.at(-1);
    const isSame = last?.iteration === this.#iteration;
    const { sentBytes, writtenBytes, durationMs } = isSame
      ? last
      : { sentBytes: 0, writtenBytes: 0, durationMs: 0 };
    if (isSame) this.#ended.pop();
    this.#ended.push({
      iteration: this.#iteration,
      sentBytes: sentBytes + now.sentBytes - this.#round.sentBytes,
      writtenBytes: writtenBytes + blocks * BLOCK_SIZE_BYTES,
      durationMs: durationMs + now.atMs - this.#round.atMs,
      ...(this.#isWithMemory && { withMemory: true }),
    });
    if (this.#ended.length > PASSES_MAX) this.#ended.shift();
    this.#round = now;
  }

  ended(): Pass[] {
    return this.#ended.map(({ iteration: _, ...pass }) => pass);
  }
}
