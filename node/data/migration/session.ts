/**
 * One connection of a migration, with its main channel. Encodes and decodes the messages, and queues those to be
 * sent. `lost` is called once, when the session ends. A reconnect makes a new session, so nothing from an old link is
 * mistaken for a message of the new one.
 */

import { setTimeout as wait } from "node:timers/promises";
import { messageOf, ProtocolError, toError } from "../../../protocol/errors.ts";
import type { Message } from "../../../protocol/messages.ts";
import type { Decoder, Frame } from "../../../protocol/wire.ts";
import { recycle } from "../../../storage/blocks/bulk-buffers.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Channel } from "../../transport/network.ts";
import { codec } from "../transfer/codec.ts";
import { Outbox, type Precedence } from "../transfer/outbox.ts";
import type { PackOptions } from "../transfer/packing/packer.ts";
import { unpack } from "../transfer/packing/zstd.ts";
import { PackingStream, UnpackingStream } from "../transfer/packing/zstd-stream.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import { StoredBatch } from "../transfer/stored-batch.ts";
import { crashIfOurs } from "./machine-driver.ts";

export type SessionListener<M extends Message> = {
  /** Awaited before the next message is read, so a peer cannot send faster than this host stores. */
  received(message: M): void | Promise<void>;
  lost(error: Error): void;
  /** Returns the reply to a peer whose protocol version this host does not speak, sent before the session ends. */
  misfit?(error: ProtocolError): Message;
};

/**
 * Returns the message that this frame completes, if there is one. Unpacks the frame first if the peer has packed it.
 * `stream` belongs to the channel from which the frame comes.
 */
export async function decode<M extends Message>(
  decoder: Decoder<M>,
  frame: Uint8Array,
  stream: UnpackingStream,
): Promise<M | undefined> {
  const message = decoder.decode(frame);
  if (message === undefined || !isPacked(message)) return message;
  const unpacked = decoder.decode(
    await (message.type === "packed" ? unpack(message) : stream.unpack(message)),
  );
  recycle(frame);
  if (unpacked === undefined || !isPacked(unpacked)) return unpacked;
  throw new ProtocolError({ code: "PROTOCOL_BAD_FIELD", field: "packed.data", reason: "compressed twice" });
}

type PackedMessage = Extract<Message, { type: "packed" | "packed-next" }>;

function isPacked(message: Message): message is PackedMessage {
  return message.type === "packed" || message.type === "packed-next";
}

/** Returns what to send instead of a frame. With a `stream`, the results have to be sent in the order of the calls. */
export type PackFrame = (frame: Frame, options: PackOptions) => Promise<Frame>;

/** One session of a migration. `M`: the messages that the peer may send. */
export class Session<M extends Message> {
  readonly channel: Channel;
  readonly #decoder: Decoder<M>;
  readonly #outbox: Outbox;
  readonly #listener: SessionListener<M>;
  readonly #pack: PackFrame | undefined;
  readonly #packing = new PackingStream();
  readonly #unpacking = new UnpackingStream();
  /** Messages may be built at the same time, but their packing begins in the order in which they are sent. */
  readonly #packs = new SerialQueue();
  readonly #stored: StoredBatch;
  #ended = false;
  readonly #over = Promise.withResolvers<void>();

  constructor(
    channel: Channel,
    listener: SessionListener<M>,
    {
      decoder,
      vbdSizesBytes,
      limiter,
      aheadMax,
      pack,
    }: {
      decoder: Decoder<M>;
      vbdSizesBytes?: readonly number[];
      limiter?: RateLimiter;
      /** How many messages may be built ahead of their turn. */
      aheadMax?: () => number;
      /** Transforms each frame that `sendLater` sends, for example by compressing it. */
      pack?: PackFrame;
    },
  ) {
    this.channel = channel;
    this.#listener = listener;
    this.#decoder = decoder;
    this.#pack = pack;
    this.#stored = new StoredBatch(channel, (answer) => this.#queue(answer));
    if (vbdSizesBytes !== undefined) this.#decoder.setVbds(vbdSizesBytes);
    this.#outbox = new Outbox(channel, {
      limiter,
      aheadMax,
      onError: (error) => {
        crashIfOurs(error);
        this.end(toError(error));
      },
    });
  }

  /** Reads messages until the channel ends. An error of the peer ends the session and is given to `lost`. */
  async read(frames: AsyncIterable<Uint8Array> = this.channel.frames()): Promise<void> {
    try {
      for await (const frame of frames) {
        const message = await decode(this.#decoder, frame, this.#unpacking);
        if (message?.type === "blocks") this.#stored.arrived(message as Extract<Message, { type: "blocks" }>);
        if (message !== undefined) await this.#listener.received(message);
        if (this.#ended) return;
      }
      this.end(new Error("the other host closed the connection"));
    } catch (error) {
      crashIfOurs(error);
      if (!this.#ended) await this.#answerMisfit(error);
      this.end(toError(error));
    }
  }

  /**
   * Tells a peer of another version why the session ends. Otherwise it would see only a broken link and dial for ever.
   */
  async #answerMisfit(error: unknown): Promise<void> {
    if (!(error instanceof ProtocolError) || error.code !== "PROTOCOL_VERSION_MISMATCH") return;
    const answer = this.#listener.misfit?.(error);
    if (answer === undefined) return;
    this.send(answer);
    await this.finish();
  }

  /**
   * Lets the peer compress with a long window, for which this host needs more memory. Call this when the peer's
   * migration is admitted.
   */
  allowLongWindow(): void {
    this.#unpacking.allowLong();
  }

  setVbds(sizesBytes: readonly number[]): void {
    this.#decoder.setVbds(sizesBytes);
  }

  /** Queues a message to be sent. Encodes the message at once, because its data may change before it is sent. */
  send(message: Message): void {
    if (message.type === "stored") {
      this.#stored.stored(message.ticket);
      return;
    }
    // The report on the memory has no order with the blocks.
    if (message.type !== "memory-taken") this.#stored.flush();
    this.#queue(message);
  }

  #queue(message: Message): void {
    const frames = codec.encode(message);
    this.#outbox.push(() => frames);
  }

  /** Queues a message that `make` builds only when its turn comes. If `make` returns undefined, nothing is sent. */
  sendLater(make: () => Promise<Message | undefined>, precedence: Precedence): void {
    const pack = this.#pack ?? (async (frame) => frame);
    // An urgent message overtakes another one that may be packed already, so it cannot be a part of the stream.
    const stream = precedence === "urgent" ? undefined : this.#packing;
    const beginPacking = async (making: ReturnType<typeof make>): Promise<Promise<Frame>[]> => {
      const message = await making;
      const frames = message === undefined ? [] : codec.encode(message, { isSparse: true });
      return frames.map((frame) => pack(frame, { stream }));
    };
    this.#outbox.push(async () => {
      const making = make();
      if (precedence === "urgent") return Promise.all(await beginPacking(making));
      // Avoids an unhandled rejection. `beginPacking` handles the error when it reaches this message.
      making.catch(() => undefined);
      return Promise.all(await this.#packs.run(() => beginPacking(making)));
    }, precedence);
  }

  /** Resolves when all queued messages have been sent or dropped. */
  drained(): Promise<void> {
    return this.#outbox.drained();
  }

  /** Sends the queued messages, then closes this side of the channel. */
  async finish(): Promise<void> {
    this.#stored.flush();
    await this.drained();
    await this.channel.close().catch(() => undefined);
  }

  /** Sends the queue, then gives the peer up to `limitMs` to read it and end the session. */
  async part(limitMs: number): Promise<void> {
    const isOver = this.finish().then(() => this.#over.promise);
    await Promise.race([isOver, wait(limitMs, undefined, { ref: false })]);
  }

  /** Ends the session at once and drops the queued messages. Only the first call has an effect. */
  end(error: Error): void {
    if (this.#ended) return;
    this.#ended = true;
    this.#over.resolve();
    this.#outbox.close();
    this.#packing.close();
    this.#unpacking.close();
    this.channel.abort(error);
    this.#listener.lost(error);
  }
}

/** The text of an error for users: its `reason` if it carries one, otherwise its message. */
export function reasonOf(error: unknown): string {
  const { detail } = error as { detail?: { reason?: unknown } };
  return typeof detail?.reason === "string" ? detail.reason : messageOf(error);
}
