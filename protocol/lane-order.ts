/**
 * Keeps the frames of a channel in order while some of them travel on lanes (PROTOCOL.md §2.11).
 *
 * A frame's position is the number of frames before it. A lane sends the position with each frame. The channel's own
 * stream sends none, but says where it goes on after frames that took a lane.
 *
 *     position   0   1   2   3   4
 *     stream     A           skip to 4, E
 *     lane 1         B       D
 *     lane 2             C
 */

import { badField } from "./bytes.ts";
import { assert } from "./errors.ts";

export class SendingOrder {
  #next = 0;
  #streamAt = 0;

  /** Assigns the next position to a frame that is sent on a parallel connection (a lane). */
  onLane(): number {
    return this.#next++;
  }

  /** Returns the position that the main stream must announce before it sends or ends; undefined if it skipped none. */
  skip(): number | undefined {
    if (this.#streamAt === this.#next) return undefined;
    this.#streamAt = this.#next;
    return this.#next;
  }

  onStream(): void {
    assert(this.#streamAt === this.#next, "a frame on the stream without its skip");
    this.#streamAt = ++this.#next;
  }
}

/** Puts received frames back in order. Throws ProtocolError if the peer uses a position twice. */
export class ReceivingOrder<Frame> {
  readonly #early = new Map<number, Frame>();
  #next = 0;
  #streamAt = 0;

  /** Whether the main stream is past the next frame to deliver. Reading it can pause until that frame is taken. */
  get isStreamAhead(): boolean {
    return this.#streamAt > this.#next;
  }

  fromLane(position: number, frame: Frame): void {
    this.#hold(position, frame);
  }

  fromStream(frame: Frame): void {
    this.#hold(this.#streamAt++, frame);
  }

  skipTo(position: number): void {
    if (position <= this.#streamAt) throw badField("lanes.skip", "the position in the stream goes back");
    this.#streamAt = position;
  }

  /** Returns the next frame; undefined until it has arrived. */
  take(): Frame | undefined {
    const frame = this.#early.get(this.#next);
    if (frame !== undefined) this.#early.delete(this.#next++);
    return frame;
  }

  #hold(position: number, frame: Frame): void {
    if (position < this.#next || this.#early.has(position))
      throw badField("lanes.position", "a position in the stream is used twice");
    this.#early.set(position, frame);
  }
}
