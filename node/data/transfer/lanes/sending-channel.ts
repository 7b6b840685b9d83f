/**
 * The end of a channel that sends on lanes. It begins on its own stream, opens lanes beside it while that pays, and ends
 * them when they are idle. No frame waits for a lane to open.
 */

import { randomBytes } from "node:crypto";
import { SendingOrder } from "../../../../protocol/lane-order.ts";
import {
  addSpare,
  DATA_AT,
  DATA_BYTES_MAX,
  isTaken,
  takeBuffer,
} from "../../../../storage/blocks/lane-buffers.ts";
import { Turns, untilAborted } from "../../../../storage/turns.ts";
import type { FaultPoints } from "../../../errors/fault-points.ts";
import type { SpareCores } from "../../../system/spare-cores.ts";
import { sizeOf } from "../../../transport/framing.ts";
import type { Channel, Connection, Pace } from "../../../transport/network.ts";
import { compressionFor } from "../packing/level.ts";
import type { RateLimiter } from "../rate-limiter.ts";
import { cutFrame, STREAM_FRAME_BYTES_MAX } from "./cut-frames.ts";
import type { Lane } from "./lane.ts";
import { LanedChannel, MARK_BYTES, POSITION_BYTES } from "./laned-channel.ts";
import { FAST_BYTES_PER_SECOND, type LanePolicy, lanesWanted, WORTH } from "./policy.ts";
import { HEAD_BYTES_MAX } from "./wire.ts";

export type Transfer = {
  /** The transfer's rate limit. The caller applies it before `send`. */
  limiter: Pick<RateLimiter, "bytesPerSecond">;
  /** About how much is still to be sent. */
  leftBytes(): number;
  /** While this is true, all frames stay on the stream. */
  isUrgent?(): boolean;
};

type SendingDeps = {
  policy: LanePolicy;
  transfer: Transfer;
  cores: Pick<SpareCores, "count">;
  faults: FaultPoints;
  /** Resolves with undefined if there is no room for a lane now. Rejects if this connection can have none. */
  open(mark: Uint8Array): Promise<Lane | undefined>;
  failed(reason: string): void;
};

/** `queued`: the data bytes of each frame that the lane has not reported as sent. */
type Carrier = { lane: Lane; queued: number[]; bytes: number };

/** The most frames queued per lane: one being sent, and one waiting. */
const QUEUED_MAX = 2;
const REVIEW_MS = 250;
/** The lanes close after this many periodic checks have found them idle, or the link slow. */
const REVIEWS_KEPT = 8;
const ASK_AGAIN_MS = 2_000;

export class SendingChannel extends LanedChannel {
  /** The bytes that the lanes have sent, without those of TLS. */
  bytesSent = 0;
  /** The most lanes that were in use at a time. */
  lanesMax = 0;
  /** For which share of the time the lanes were busy lately, on average. */
  load = 0;
  readonly #connection: Connection;
  readonly #deps: SendingDeps;
  readonly #mark = randomBytes(MARK_BYTES);
  readonly #order = new SendingOrder();
  readonly #sends = new Turns();
  /** The lanes that take frames, the least recently used first. */
  readonly #carriers = new Set<Carrier>();
  #opening: Promise<unknown> | undefined;
  #mayAskAtMs = 0;
  /** Bytes sent on the main stream while the link was fast, minus those sent while it was slow. */
  #fastBytes = 0;
  #reviews: { bytesSent: number; pace: Pace | undefined }[] = [];
  /** How many reviews in a row have found more lanes than needed. */
  #calmReviews = 0;
  #reviewing: NodeJS.Timeout | undefined;
  #closing: Promise<void> | undefined;

  constructor(stream: Channel, connection: Connection, deps: SendingDeps) {
    super(stream, connection, deps.failed);
    this.#connection = connection;
    this.#deps = deps;
  }

  /** Whether a long frame would take a lane now. */
  get hasLanes(): boolean {
    return this.#carriers.size > 0 && this.isOpen && this.#deps.transfer.isUrgent?.() !== true;
  }

  /**
   * How many lanes would take wide messages now, which cost the main thread less. They are never compressed, so this
   * is 0 while compression would save time.
   */
  get wideLanes(): number {
    if (!this.hasLanes) return 0;
    const { policy, transfer, cores } = this.#deps;
    const pace = policy.isForced ? undefined : (this.pace() ?? this.#connection.pace());
    const linkBytesPerSecond = Math.min(pace?.bytesPerSecond ?? Infinity, transfer.limiter.bytesPerSecond);
    if (linkBytesPerSecond < FAST_BYTES_PER_SECOND) return 0;
    const compression = compressionFor({ linkBytesPerSecond, spareCores: cores.count, slowness: 1 });
    return compression === undefined ? this.#carriers.size : 0;
  }

  /** Returns the best recent total speed of the lanes, so that a briefly busy host does not look like a slow link. */
  pace(): Pace | undefined {
    const paces = this.#reviews.flatMap(({ pace }) => pace ?? []);
    return paces.sort((a, b) => b.bytesPerSecond - a.bytesPerSecond)[0];
  }

  /** Sends a frame; its last part is the data. A buffer from `takeBuffer` may be emptied, any other is copied. */
  send(frame: Uint8Array | readonly Uint8Array[], signal?: AbortSignal): Promise<void> {
    const parts = frame instanceof Uint8Array ? [frame] : frame;
    return this.#sends.run(async () => {
      signal?.throwIfAborted();
      if (this.#fitsLane(parts) && (await this.#sendOnLane(parts))) return;
      await this.#skip();
      const isWide = this.lanesMax > 0 && sizeOf(parts) > STREAM_FRAME_BYTES_MAX;
      for (const piece of isWide ? cutFrame(parts, this.#mark) : [parts]) await this.stream.send(piece);
      this.#order.onStream();
    }, signal);
  }

  async *frames(signal?: AbortSignal): AsyncGenerator<Uint8Array> {
    try {
      yield* this.stream.frames(signal);
    } catch (error) {
      if (!signal?.aborted) this.dismissLanes();
      throw error;
    }
  }

  /** Waits until the peer has all frames of the lanes, because closing the connection cuts them. */
  close(signal?: AbortSignal): Promise<void> {
    this.#closing ??= this.#sends.run(async () => {
      this.#keep(0);
      await this.#skip();
      await Promise.all([...this.lanes].map(({ exited }) => exited));
      await this.stream.close(signal);
    });
    return untilAborted(this.#closing, signal);
  }

  #fitsLane(parts: readonly Uint8Array[]): boolean {
    const { policy, transfer } = this.#deps;
    const dataBytes = parts.at(-1)?.length ?? 0;
    if (dataBytes < policy.dataBytesMin || dataBytes > DATA_BYTES_MAX) return false;
    return sizeOf(parts) - dataBytes <= HEAD_BYTES_MAX && transfer.isUrgent?.() !== true;
  }

  async #skip(): Promise<void> {
    const position = this.#order.skip();
    if (position === undefined) return;
    const skip = Buffer.concat([this.#mark], MARK_BYTES + POSITION_BYTES);
    skip.writeUIntBE(position, MARK_BYTES, POSITION_BYTES);
    await this.stream.send(skip);
  }

  /** Returns false if there is no lane. */
  async #sendOnLane(parts: readonly Uint8Array[]): Promise<boolean> {
    const { policy } = this.#deps;
    if (this.#carriers.size === 0 && this.#areWorthOpening(sizeOf(parts))) {
      this.#grow(lanesWanted(policy, { loads: [], spareCores: 0 }));
      if (policy.isForced) await this.#opening;
    }
    while (this.hasLanes) {
      const carrier = [...this.#carriers].reduce((best, each) =>
        each.queued.length < best.queued.length ? each : best,
      );
      if (carrier.queued.length < QUEUED_MAX) {
        this.#post(carrier, parts);
        return true;
      }
      await this.change();
    }
    return false;
  }

  #post(carrier: Carrier, parts: readonly Uint8Array[]): void {
    const { lane } = carrier;
    const data = parts.at(-1)!;
    const dataBytes = data.length;
    const head = Buffer.concat(parts.slice(0, -1));
    const { buffer } = isTaken(data) ? data : takeBuffer(dataBytes);
    const bytes = new Uint8Array(buffer);
    if (buffer !== data.buffer) bytes.set(data, DATA_AT);
    bytes.set(head, DATA_AT - head.length);
    this.#injectFault(lane);
    lane.post({ type: "frame", position: this.#order.onLane(), buffer, headBytes: head.length, dataBytes });
    carrier.queued.push(dataBytes);
    carrier.bytes += dataBytes;
    this.#carriers.delete(carrier);
    if (carrier.bytes < this.#deps.policy.laneBytesMax) this.#carriers.add(carrier);
    else lane.post({ type: "end" });
  }

  /** At this fault point, `stall` silences this one lane, and `throw` cuts it. */
  #injectFault(lane: Lane): void {
    const fault = this.#deps.faults.point("lane-sending");
    if (fault === undefined) return;
    lane.post({ type: "silence", isSilent: true });
    fault.then(
      () => lane.post({ type: "silence", isSilent: false }),
      () => lane.stop(),
    );
  }

  #areWorthOpening(frameBytes: number): boolean {
    const { policy, transfer } = this.#deps;
    if (policy.isForced) return true;
    if (this.#mayAskAtMs === Infinity || transfer.leftBytes() < WORTH.leftBytes) return false;
    const change = this.#isFast(this.#connection.pace()) ? frameBytes : -frameBytes;
    this.#fastBytes = Math.max(0, Math.min(WORTH.sentBytes, this.#fastBytes + change));
    return this.#fastBytes === WORTH.sentBytes;
  }

  #isFast(pace: Pace | undefined): boolean {
    return (
      Math.min(pace?.bytesPerSecond ?? 0, this.#deps.transfer.limiter.bytesPerSecond) >= FAST_BYTES_PER_SECOND
    );
  }

  /** Begins to open lanes until there are `count`. */
  #grow(count: number): void {
    if (this.#opening !== undefined || this.#closing !== undefined || !this.isOpen) return;
    if (performance.now() < this.#mayAskAtMs) return;
    const openings = Array.from({ length: count - this.#carriers.size }, () => this.#openLane());
    this.#opening = Promise.all(openings).finally(() => {
      this.#opening = undefined;
    });
  }

  async #openLane(): Promise<void> {
    const lane = await this.#deps.open(this.#mark).catch(() => {
      // A second connection does not reach the peer.
      this.#mayAskAtMs = Infinity;
      return undefined;
    });
    if (lane === undefined) {
      this.#mayAskAtMs = Math.max(this.#mayAskAtMs, performance.now() + ASK_AGAIN_MS);
      return;
    }
    const carrier: Carrier = { lane, queued: [], bytes: 0 };
    lane.onMessage = (message) => {
      if (message.type !== "sent") return;
      addSpare(message.buffer);
      carrier.queued.shift();
      this.bytesSent += message.bytes;
      this.notify();
    };
    // The frame that a cut lane was writing may have arrived, and is then not sent again.
    void lane.exited.then(() => {
      this.bytesSent += carrier.queued[0] ?? 0;
    });
    this.adopt(lane, () => true);
    if (this.#closing !== undefined) return lane.post({ type: "end" });
    // Reset the load measurement, so that the thread's start-up does not count.
    lane.takeLoad();
    this.#carriers.add(carrier);
    this.lanesMax = Math.max(this.lanesMax, this.#carriers.size);
    this.#reviewing ??= setInterval(() => this.#review(), REVIEW_MS).unref();
    this.notify();
  }

  #review(): void {
    const { policy, transfer, cores } = this.#deps;
    const lanes = [...this.#carriers].map(({ lane }) => lane);
    const loads = lanes.map((lane) => lane.takeLoad());
    this.load = loads.reduce((sum, load) => sum + load / loads.length, 0);
    this.#reviews.push({ bytesSent: this.bytesSent, pace: together(lanes) ?? this.#connection.pace() });
    const oldest = this.#reviews.length > REVIEWS_KEPT ? this.#reviews.shift() : undefined;
    const isIdle = oldest?.bytesSent === this.bytesSent;
    const isSlow = oldest !== undefined && !policy.isForced && !this.#isFast(this.pace());
    const isOver = !this.isOpen || lanes.length === 0 || isIdle || isSlow;
    const wanted = isOver ? 0 : lanesWanted(policy, { loads, spareCores: cores.count });
    if (wanted > lanes.length && transfer.leftBytes() >= WORTH.leftBytes) this.#grow(wanted);
    // Remove a lane only if the lanes have sent little for a while, not because a disk has paused.
    this.#calmReviews = wanted < lanes.length ? this.#calmReviews + 1 : 0;
    if (isOver || this.#calmReviews >= REVIEWS_KEPT) this.#keep(wanted);
  }

  /** Ends all lanes but `count`, after their queued frames. */
  #keep(count: number): void {
    for (const carrier of [...this.#carriers].slice(count)) {
      this.#carriers.delete(carrier);
      carrier.lane.post({ type: "end" });
    }
    if (count > 0) return;
    clearInterval(this.#reviewing);
    this.#reviewing = undefined;
    this.#reviews = [];
    this.#fastBytes = 0;
    this.load = 0;
    this.notify();
  }
}

/** Returns the speed of the lanes together; undefined until one was measured. */
function together(lanes: readonly Lane[]): Pace | undefined {
  const paces = lanes.flatMap((lane) => lane.pace() ?? []).filter(({ isAssumed }) => !isAssumed);
  const bytesPerSecond = paces.reduce((sum, pace) => sum + pace.bytesPerSecond, 0);
  return paces[0] && { ...paces[0], bytesPerSecond };
}
