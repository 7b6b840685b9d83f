/** The end of a channel that receives on lanes. It merges their frames with those of its own stream, in order. */

import { toError } from "../../../../protocol/errors.ts";
import { ReceivingOrder } from "../../../../protocol/lane-order.ts";
import { noteReceived, takeSpare } from "../../../../storage/blocks/lane-buffers.ts";
import { untilAborted } from "../../../../storage/turns.ts";
import { ANNOUNCEMENT_BYTES, FrameJoiner } from "./cut-frames.ts";
import type { Lane } from "./lane.ts";
import { LanedChannel, MARK_BYTES, POSITION_BYTES } from "./laned-channel.ts";
import { bytesOf } from "./wire.ts";

export class ReceivingChannel extends LanedChannel {
  readonly #order = new ReceivingOrder<{ frame: Uint8Array; lane?: Lane }>();
  readonly #streamFrames = this.stream.frames();
  #streamState: "idle" | "reading" | "ended" | Error = "idle";
  #mark: Buffer | undefined;
  /** Set while the pieces of a wide frame arrive on the stream. */
  #joiner: FrameJoiner | undefined;

  add(lane: Lane, mark: Buffer): void {
    this.#mark ??= mark;
    // A lane whose handshake fails has carried nothing, so the channel goes on without it.
    let isReady = false;
    lane.ready.then(
      () => (isReady = true),
      () => undefined,
    );
    lane.onMessage = (message) => {
      if (message.type !== "frame") return;
      const { buffer, position, dataBytes, sums } = message;
      noteReceived(buffer, { dataBytes, sums });
      this.#arrive(() => this.#order.fromLane(position, { frame: bytesOf(message), lane }));
    };
    this.adopt(lane, () => isReady);
  }

  send(frame: Uint8Array | readonly Uint8Array[], signal?: AbortSignal): Promise<void> {
    return this.stream.send(frame, signal);
  }

  close(signal?: AbortSignal): Promise<void> {
    return this.stream.close(signal);
  }

  async *frames(signal?: AbortSignal): AsyncGenerator<Uint8Array> {
    for (;;) {
      signal?.throwIfAborted();
      // After an abort, deliver no more frames from the lanes: a late block could overwrite newer data.
      if (this.failure !== undefined) throw this.failure;
      const next = this.#order.take();
      if (next !== undefined) {
        const { frame, lane } = next;
        lane?.post({ type: "taken", spare: takeSpare(frame.buffer.byteLength) });
        yield frame;
        continue;
      }
      if (this.#streamState instanceof Error) throw this.#streamState;
      if (this.#streamState === "ended" && this.#joiner !== undefined)
        throw this.lost("the connection ended within a frame");
      if (this.#streamState === "ended") return;
      if (!this.#order.isStreamAhead) this.#readStream();
      else if (this.lanes.size === 0) throw this.lost("a frame was lost with its connection");
      await untilAborted(this.change(), signal);
    }
  }

  #readStream(): void {
    if (this.#streamState !== "idle") return;
    this.#streamState = "reading";
    this.#streamFrames.next().then(
      ({ done, value }) => {
        this.#streamState = done ? "ended" : "idle";
        if (done) this.dismissLanes();
        else this.#arrive(() => this.#fromStream(value));
      },
      (error: unknown) => {
        this.#streamState = toError(error);
        this.dismissLanes();
      },
    );
  }

  #fromStream(frame: Uint8Array): void {
    const isMarked = (length: number): boolean =>
      frame.length === length && this.#mark?.equals(frame.subarray(0, MARK_BYTES)) === true;
    if (isMarked(MARK_BYTES + POSITION_BYTES)) {
      this.#order.skipTo(Buffer.from(frame).readUIntBE(MARK_BYTES, POSITION_BYTES));
    } else if (isMarked(ANNOUNCEMENT_BYTES)) {
      this.#joiner = new FrameJoiner(Buffer.from(frame));
    } else {
      const whole = this.#joiner === undefined ? frame : this.#joiner.add(frame);
      if (whole === undefined) return;
      this.#joiner = undefined;
      this.#order.fromStream({ frame: whole });
    }
  }

  #arrive(note: () => void): void {
    try {
      note();
    } catch (error) {
      this.abort(toError(error));
    }
    this.notify();
  }
}
