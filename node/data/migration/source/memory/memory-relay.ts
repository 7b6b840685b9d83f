/**
 * The outgoing memory stream of the hypervisor. It is split into chunks, which are kept until the destination's
 * hypervisor has taken them, and sent again after a lost link. When `RETAINED_BYTES_MAX` are kept, the hypervisor
 * waits; the guest runs on.
 */

import { LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../../../../protocol/limits.ts";
import type { Frame } from "../../../../../protocol/wire.ts";
import { hold, recycle, takeBuffer } from "../../../../../storage/blocks/bulk-buffers.ts";
import type { OutgoingMemory } from "../../../../hypervisors/hypervisor.ts";
import type { Channel } from "../../../../transport/network.ts";
import { codec } from "../../../transfer/codec.ts";
import { FrameQueue } from "../../../transfer/frame-queue.ts";
import { lengthOf } from "../../../transfer/outbox.ts";
import { PackingStream } from "../../../transfer/packing/zstd-stream.ts";
import type { RateLimiter } from "../../../transfer/rate-limiter.ts";
import { wait } from "../../../transfer/stall-watch.ts";
import type { PackFrame } from "../../session.ts";
import type { MemoryPages } from "./memory-pages.ts";

/**
 * At most this many bytes are kept: what a link of 10 Gbit/s carries in a few round trips of 10 ms. After a lost
 * link, at most this much is sent again.
 */
const RETAINED_BYTES_MAX = 16 << 20;

/**
 * Before a freeze, the bytes in flight are limited to what the link carries in this time. With a lower limit, the
 * stream would stall between acknowledgements, and the guest could write faster than the stream flows.
 */
const NARROW_MS = 20;
const NARROW_BYTES_MIN = 1 << 20;
/** The link counts as drained when at most this much memory is in flight. */
const DRAINED_BYTES = 128 << 10;
/** Interval over which the link's rate is measured. */
const RATE_MS = 250;
/**
 * After the first pass the hypervisor may stop the VM at any time. From then on, the bytes in flight are limited to
 * what the link carries in this time.
 */
const STOPPED_MS = 150;
/**
 * Wait at most this long for the link to drain before a freeze. A guest that keeps the link busy is frozen all the same,
 * if its pause fits.
 */
const DRAIN_PATIENCE_MS = 1_000;

export type MemoryRelayHooks = {
  onLost: (error: unknown) => void;
  /** Called for each chunk that is sent, with its length and the number of pages that were left out of it. */
  onSent?: (bytes: number, pagesLeftOut: number) => void;
  limiter: RateLimiter;
  /** True while the hypervisor has to wait, because a frozen guest would wait too long for what is in flight. */
  isWindowFull?: () => boolean;
  /** Leaves out the pages, and the parts of pages, that the destination already has. */
  pages?: MemoryPages | false | undefined;
};

export type SendOptions = {
  /** Returns what to send instead of a frame. */
  pack?: PackFrame;
  /** Called in the order of the frames, with a frame's length on the wire and the stream offset at which it ends. */
  onPacked?: (frameBytes: number, end: number) => void;
  /** How many frames may be compressed while another one is sent. */
  aheadMax?: () => number;
};

type Chunk = { offset: number; data: Uint8Array };

export class MemoryRelay {
  readonly #source: OutgoingMemory;
  readonly #onLost: (error: unknown) => void;
  readonly #onSent: MemoryRelayHooks["onSent"];
  readonly #limiter: RateLimiter;
  readonly #pages: MemoryPages | undefined;
  readonly #isWindowFull: () => boolean;
  readonly #retained: (Chunk & { release(): void })[] = [];
  /** Present limit of the bytes that are kept. When it is reached, the hypervisor's stream has to wait. */
  #window = RETAINED_BYTES_MAX;
  #isNarrow = false;
  /** How fast the destination's hypervisor takes the stream: the best of the latest measurements. */
  #rate = { sinceMs: 0, bytes: 0, bytesPerMs: 0 };
  /** The stream's length so far: how many bytes the hypervisor has produced. */
  #produced = 0;
  /** How much of the stream the destination's hypervisor has taken. */
  #taken = 0;
  /** The stream offset at which the next message begins. */
  #sent = 0;
  /** An index into `#retained`: the chunks before it were sent completely. */
  #next = 0;
  #channel: Channel | undefined;
  #stopped = false;
  // Wakes the loop that reads from the hypervisor and the one that sends; each then checks whether it can go on.
  readonly #waiters: (() => void)[] = [];

  constructor(source: OutgoingMemory, hooks: MemoryRelayHooks) {
    this.#source = source;
    this.#onLost = hooks.onLost;
    this.#onSent = hooks.onSent;
    this.#limiter = hooks.limiter;
    this.#isWindowFull = hooks.isWindowFull ?? (() => false);
    this.#pages = hooks.pages || undefined;
  }

  get producedBytes(): number {
    return this.#produced;
  }

  /** The stream offset up to which messages were made. */
  get sentBytes(): number {
    return this.#sent;
  }

  /** Bytes that the destination's hypervisor has taken since the stream began. */
  get takenBytes(): number {
    return this.#taken;
  }

  /**
   * Bytes produced that the destination's hypervisor has not taken yet. Pages that were left out do not count, because
   * the link need not carry them.
   */
  get leftBytes(): number {
    return this.#retainedBytes - (this.#pages?.leftOutBytes ?? 0);
  }

  get #retainedBytes(): number {
    return this.#produced - this.#taken;
  }

  /** Reads the hypervisor's stream until it ends. Rejects if the stream fails. */
  async produce(): Promise<void> {
    for await (const bytes of this.#source.stream) {
      const release = hold([bytes]);
      recycle(bytes);
      this.#pages?.see({ offset: this.#produced, data: bytes });
      const chunkBytes = Math.min(this.#chunkBytesMax(), this.#limiter.pieceBytesMax);
      for (let from = 0; from < bytes.length; from += chunkBytes) {
        const data = bytes.subarray(from, from + chunkBytes);
        this.#retained.push({ offset: this.#produced, data, release: hold([data]) });
        this.#produced += data.length;
        this.#wakeUp();
        while (this.#isFull() && !this.#stopped) await this.#change();
      }
      release();
      if (this.#stopped) return;
    }
  }

  /** Sends the stream from `offset` on, until the channel is lost or a newer one replaces it. */
  async sendOn(channel: Channel, offset: number, options: SendOptions = {}): Promise<void> {
    const { pack = async (frame) => frame, onPacked, aheadMax = () => 1 } = options;
    const stream = new PackingStream();
    const queue = new FrameQueue(channel, { limiter: this.#limiter, aheadMax });
    this.#channel = channel;
    this.forget(offset);
    this.#restart(offset);
    let packed: Promise<Frame> = Promise.resolve([]);
    try {
      while (this.#channel === channel && !this.#stopped) {
        const chunk = this.#nextChunk();
        if (chunk === undefined) {
          // Do not wait for the queue, but notice if it fails.
          const changed = this.#change();
          await Promise.race([changed, queue.drained().then(() => changed)]);
          continue;
        }
        const end = chunk.offset + chunk.data.length;
        this.#sent = end;
        const message = this.#pages?.messageOf(chunk, takeBuffer) ?? ({ type: "memory", ...chunk } as const);
        this.#onSent?.(chunk.data.length, message.type === "memory-kept" ? message.pages.length : 0);
        // What was left out does not fill the link, so the hypervisor may produce more.
        if (message.type !== "memory") this.#wakeUp();
        const frames = codec.encode(message, { isSparse: true });
        const reached = this.#pages?.reached();
        for (const whole of reached === undefined ? frames : [...frames, ...codec.encode(reached)]) {
          // After a lost link, the destination may take a chunk from the old channel while this one still queues it.
          const release = hold(whole);
          const packing = pack(whole, { stream, hasChanges: message.type === "memory-changes" });
          packed = Promise.allSettled([packed, packing]).then(async () => {
            const frame = await packing;
            onPacked?.(lengthOf(frame), end);
            return frame;
          });
          await queue.add(packed, release);
        }
      }
    } catch (error) {
      if (this.#channel === channel && !this.#stopped) this.#onLost(error);
    } finally {
      stream.close();
    }
  }

  /**
   * Lowers the limit on bytes in flight after the first pass over the memory. From then on the hypervisor may stop the
   * VM any time. With a large buffer it would overrate the link's speed and stop the VM with seconds of memory still in
   * flight.
   */
  shorten(): void {
    this.#wakeUp();
    if (!this.#isNarrow) this.#window = Math.min(RETAINED_BYTES_MAX, this.#standstillBytes());
  }

  /**
   * Call this before a freeze. Limits the memory in flight to what the link carries in `NARROW_MS`, because the frozen
   * VM has to wait for it. Resolves when almost nothing is in flight, when the VM has stopped already, or after
   * `DRAIN_PATIENCE_MS`.
   */
  async narrow(signal: AbortSignal): Promise<void> {
    const bytes = Math.max(NARROW_BYTES_MIN, NARROW_MS * this.#rate.bytesPerMs);
    this.#window = Math.min(RETAINED_BYTES_MAX, bytes);
    this.#isNarrow = true;
    const isEnough = (): boolean =>
      this.leftBytes <= DRAINED_BYTES ||
      (this.leftBytes <= this.#standstillBytes() && this.#source.isStopped?.() === true);
    const drain = async (): Promise<void> => {
      while (!isEnough() && !this.#stopped) await this.#change();
    };
    await Promise.race([drain(), wait(DRAIN_PATIENCE_MS, signal)]);
  }

  /** Undoes `narrow`: the VM runs on, and its stream may fill the link again. */
  widen(): void {
    this.#window = RETAINED_BYTES_MAX;
    this.#isNarrow = false;
    this.#wakeUp();
  }

  /** Drops the chunks before `offset`: the destination's hypervisor has taken them. */
  forget(offset: number): void {
    this.#taken = Math.max(this.#taken, Math.min(offset, this.#produced));
    this.#pages?.taken(this.#taken);
    this.#measure();
    const kept = this.#retained.findIndex((chunk) => endOf(chunk) > this.#taken);
    const dropped = kept < 0 ? this.#retained.length : kept;
    for (const { release } of this.#retained.splice(0, dropped)) release();
    this.#next = Math.max(0, this.#next - dropped);
    // After a lost link, the destination may still take bytes that came over the old one. They have just been dropped
    // here, so do not send them again.
    this.#sent = Math.max(this.#sent, this.#taken);
    this.#wakeUp();
  }

  /**
   * Sends the stream again from `offset` on, with whole pages: the destination does not find a page that was left out,
   * or whose changes were sent.
   */
  sendAgain(offset: number): void {
    if (offset < this.#taken || offset > this.#sent) return;
    this.#pages?.refuse();
    this.#restart(offset);
    this.#wakeUp();
  }

  stop(): void {
    this.#stopped = true;
    this.#pages?.end();
    this.#channel = undefined;
    this.#wakeUp();
  }

  #standstillBytes(): number {
    return Math.max(NARROW_BYTES_MIN, STOPPED_MS * this.#rate.bytesPerMs);
  }

  #restart(offset: number): void {
    this.#sent = Math.max(offset, this.#taken);
    this.#pages?.again(this.#sent);
    this.#next = 0;
  }

  #chunkBytesMax(): number {
    return this.#pages?.sendsChanges === true ? MEMORY_CHUNK_SIZE_MAX : LONG_CHUNK_SIZE_MAX;
  }

  #isFull(): boolean {
    return (
      this.#retainedBytes >= RETAINED_BYTES_MAX || this.leftBytes >= this.#window || this.#isWindowFull()
    );
  }

  /**
   * Returns the next part of the stream to send. If pages may be left out of it, it has several chunks where possible,
   * because a page that is cut in two cannot be left out.
   */
  #nextChunk(): Chunk | undefined {
    let first = this.#retained[this.#next];
    while (first !== undefined && endOf(first) <= this.#sent) first = this.#retained[++this.#next];
    if (first === undefined) return undefined;
    const { offset, data } = first;
    const part = {
      offset: this.#sent,
      data: data.subarray(this.#sent - offset).subarray(0, this.#chunkBytesMax()),
    };
    if (this.#pages?.mayLeaveOut() !== true) return part;
    const bytesMax = Math.max(part.data.length, Math.min(MEMORY_CHUNK_SIZE_MAX, this.#limiter.pieceBytesMax));
    const parts = [part.data];
    let length = part.data.length;
    for (let next = this.#next + 1; next < this.#retained.length && length < bytesMax; next++) {
      const chunk = this.#retained[next]!;
      parts.push(chunk.data.subarray(0, bytesMax - length));
      length += parts.at(-1)!.length;
    }
    const whole = { offset: part.offset, data: joined(parts, length) };
    return { ...whole, data: whole.data.subarray(0, this.#pages.lengthOf(whole)) };
  }

  #measure(): void {
    // Count only what the link has carried.
    const carried = this.#taken - (this.#pages?.takenLeftOutBytes ?? 0);
    const nowMs = performance.now();
    const { sinceMs, bytes, bytesPerMs } = this.#rate;
    if (nowMs - sinceMs < RATE_MS) return;
    const rate = sinceMs === 0 ? 0 : (carried - bytes) / (nowMs - sinceMs);
    // A low rate may only mean that little was produced, so the older figure fades slowly.
    this.#rate = { sinceMs: nowMs, bytes: carried, bytesPerMs: Math.max(rate, bytesPerMs / 2) };
  }

  #change(): Promise<void> {
    return new Promise((resolve) => this.#waiters.push(resolve));
  }

  #wakeUp(): void {
    for (const resolve of this.#waiters.splice(0)) resolve();
  }
}

/** Joins parts of the stream. Neighbours in one buffer need no copy. */
function joined(parts: readonly Uint8Array[], length: number): Uint8Array {
  const { buffer, byteOffset } = parts[0]!;
  let end = byteOffset;
  for (const part of parts) {
    if (part.buffer !== buffer || part.byteOffset !== end) return Buffer.concat(parts);
    end += part.length;
  }
  return Buffer.from(buffer, byteOffset, length);
}

function endOf({ offset, data }: Chunk): number {
  return offset + data.length;
}
