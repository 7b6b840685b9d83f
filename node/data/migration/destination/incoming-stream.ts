/**
 * Writes the chunks of the incoming memory stream to the hypervisor, in order, and counts the bytes that it has
 * `taken`. After a reconnect, the source repeats some bytes, which are skipped. A gap is a protocol error.
 */

import { ProtocolError, toError } from "../../../../protocol/errors.ts";
import { BANK_PAGES, MEMORY_CHUNK_SIZE_MAX } from "../../../../protocol/limits.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { recycle } from "../../../../storage/blocks/bulk-buffers.ts";
import type { IncomingMemory } from "../../../hypervisors/hypervisor.ts";
import type { Channel } from "../../../transport/network.ts";
import { codec } from "../../transfer/codec.ts";
import { UnpackingStream } from "../../transfer/packing/zstd-stream.ts";
import { PageCache } from "../page-cache.ts";
import { decode } from "../session.ts";
import type { KeptMemoryMessage } from "./kept-pages.ts";
import { withChangesApplied } from "./received-pages.ts";

type MemoryMessage = Extract<SourceMessage, { type: "memory" | "memory-kept" | "memory-changes" }>;

export const MEMORY_LOST = "the VM that was being received has ended";

/**
 * After this many bytes, this host tells the source how much the hypervisor has taken, so that the source can drop
 * its copy. A pause in the stream also causes a report.
 */
const REPORT_EVERY_BYTES = 1 << 20;
/**
 * While long chunks flow, this host reports only every `reportEveryBytes`. After a pause of `pauseMs` it reports as usual for
 * `eagerBytes`: the source may have narrowed its window for a freeze, and would wait for each report.
 */
const LONG_PASS = { reportEveryBytes: 4 << 20, pauseMs: 4, eagerBytes: 16 << 20 } as const;

/** The memory pages that this host has kept since the VM last ran here. */
export type KeptPages = {
  /** Returns the message's data with the left-out pages filled in; undefined if a page is not found. */
  completed(message: KeptMemoryMessage): Uint8Array | undefined;
  /** The source leaves out no more pages before this one. */
  reached(page: number): void;
  /** Asks the source to send the stream again from `offset` on, with all pages. */
  lacking(offset: number): void;
};

export class IncomingStream {
  readonly attempt: number;
  readonly memory: IncomingMemory;
  taken = 0;
  #reported = 0;
  #awaited: { offset: number; resolve: () => void } | undefined;
  #isWaiting = false;
  #eagerUntil = LONG_PASS.eagerBytes;
  #pause: NodeJS.Timeout | undefined;
  #turn: Promise<void> = Promise.resolve();
  #unpacking: UnpackingStream | undefined;
  /** The pages whose changes the source may send; undefined after `end`. */
  #cache: PageCache | undefined;
  readonly #onTaken: (offset: number) => void;
  readonly #kept: KeptPages | undefined;
  #onLost: ((error: Error) => void) | undefined;

  /**
   * `onLost` is called once, when the hypervisor can no longer take the stream. Sending the same bytes again would
   * not help. `kept` finds the pages that the source leaves out. `banks` limits the cache for changes of pages.
   */
  constructor(
    { attempt, memory, banks = 1 }: { attempt: number; memory: IncomingMemory; banks?: number },
    hooks: { onTaken: (offset: number) => void; onLost?: (error: Error) => void; kept?: KeptPages },
  ) {
    this.attempt = attempt;
    this.memory = memory;
    this.#cache = new PageCache(banks * BANK_PAGES);
    this.#onTaken = hooks.onTaken;
    this.#onLost = hooks.onLost;
    this.#kept = hooks.kept;
    memory.onLoss?.(() => this.#lost(new Error(MEMORY_LOST)));
  }

  /**
   * Reads until the channel ends, or until another channel brings the stream. Rejects if the link is lost or the peer
   * breaks the protocol.
   */
  async read(frames: AsyncIterable<Uint8Array>): Promise<void> {
    // Unpack only one channel at a time, because each takes much memory.
    this.#unpacking?.close();
    const unpacking = new UnpackingStream({ isLong: true });
    this.#unpacking = unpacking;
    try {
      await this.#read(frames, unpacking);
    } catch (error) {
      if (this.#unpacking === unpacking) throw error;
    } finally {
      unpacking.close();
    }
  }

  async #read(frames: AsyncIterable<Uint8Array>, unpacking: UnpackingStream): Promise<void> {
    const decoder = codec.decodeSource();
    // True after a page was not found, until the source sends the stream again from there.
    let isBehind = false;
    for await (const frame of frames) {
      if (this.#unpacking !== unpacking) return;
      const message = await decode(decoder, frame, unpacking);
      if (message === undefined) continue;
      if (message.type === "memory-reached") {
        this.#kept?.reached(message.page);
        continue;
      }
      if (message.type !== "memory" && message.type !== "memory-kept" && message.type !== "memory-changes") {
        throw new ProtocolError({
          code: "PROTOCOL_UNEXPECTED_MESSAGE",
          phase: "memory stream",
          message: message.type,
        });
      }
      // The channels of two sessions may overlap for a moment, so take one chunk at a time.
      const turn = this.#turn.then(async () => {
        // A message of an older channel must not overwrite pages that the newer one has put into the cache.
        if (this.#unpacking !== unpacking) return;
        isBehind &&= message.offset > this.taken;
        if (isBehind) return;
        const data = this.#dataOf(message);
        if (data !== undefined) return this.#take(message.offset, data);
        isBehind = true;
        this.#kept?.lacking(this.taken);
      });
      this.#turn = turn.catch(() => undefined);
      await turn;
      if (message.type !== "memory-changes") recycle(message.data);
    }
  }

  /** Returns the part of the stream that the message stands for; undefined if this host lacks a page for that. */
  #dataOf(message: MemoryMessage): Uint8Array | undefined {
    if (message.type === "memory") return message.data;
    if (message.type === "memory-kept") return this.#kept?.completed(message);
    return this.#cache && withChangesApplied(message, this.#cache);
  }

  /** Frees the cached pages. Call this when no more of the stream is needed. */
  end(): void {
    this.#cache?.free();
    this.#cache = undefined;
  }

  /** Resolves when the hypervisor has taken everything before `offset`. Only the latest caller is notified. */
  async upTo(offset: number): Promise<void> {
    if (this.taken >= offset) return;
    await new Promise<void>((resolve) => {
      this.#awaited = { offset, resolve };
    });
  }

  async #take(offset: number, data: Uint8Array): Promise<void> {
    if (offset > this.taken) {
      const reason = `expected offset ${this.taken}, got ${offset}`;
      throw new ProtocolError({ code: "PROTOCOL_BAD_FIELD", field: "memory.offset", reason });
    }
    const known = this.taken - offset;
    if (known >= data.length) return;
    try {
      await this.memory.write(known === 0 ? data : data.subarray(known));
    } catch (error) {
      this.#lost(toError(error));
      throw error;
    }
    this.taken = offset + data.length;
    if (this.#awaited !== undefined && this.taken >= this.#awaited.offset) this.#awaited.resolve();
    const isLong = data.length > MEMORY_CHUNK_SIZE_MAX && this.taken > this.#eagerUntil;
    if (this.taken - this.#reported >= (isLong ? LONG_PASS.reportEveryBytes : REPORT_EVERY_BYTES))
      this.report();
    else if (isLong)
      this.#pause = this.#pause?.refresh() ?? setTimeout(() => this.#paused(), LONG_PASS.pauseMs);
    else if (!this.#isWaiting) this.#reportWhenIdle();
  }

  #paused(): void {
    this.#eagerUntil = this.taken + LONG_PASS.eagerBytes;
    this.report();
  }

  #lost(error: Error): void {
    this.#onLost?.(error);
    this.#onLost = undefined;
  }

  /**
   * Tells the source how much was taken, as soon as no more data arrives during one turn of the event loop. The
   * source may be waiting until little data is in flight.
   */
  #reportWhenIdle(): void {
    this.#isWaiting = true;
    const { taken } = this;
    setImmediate(() => {
      this.#isWaiting = false;
      if (this.taken === taken) this.report();
      else this.#reportWhenIdle();
    });
  }

  report(): void {
    clearTimeout(this.#pause);
    this.#pause = undefined;
    if (this.#reported === this.taken) return;
    this.#reported = this.taken;
    this.#onTaken(this.taken);
  }
}

/** Reads the first message of a memory channel. */
export async function readMemoryOpen(
  channel: Channel,
): Promise<{ migration: string; attempt: number; offset: number; rest: AsyncGenerator<Uint8Array> }> {
  const rest = channel.frames();
  const decoder = codec.decodeSource();
  for (let next = await rest.next(); !next.done; next = await rest.next()) {
    const message = decoder.decode(next.value);
    if (message === undefined) continue;
    if (message.type === "memory-open") return { ...message, rest };
    throw new ProtocolError({
      code: "PROTOCOL_UNEXPECTED_MESSAGE",
      phase: "memory stream",
      message: message.type,
    });
  }
  throw new ProtocolError({ code: "PROTOCOL_FRAME_TRUNCATED", sizeBytes: 0, neededBytes: 1 });
}
