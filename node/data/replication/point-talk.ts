/** The sender's side of a recovery point's session: sends messages, and matches each answer to its request. */

import { toError } from "../../../protocol/errors.ts";
import type { PointKeeperMessage, PointSenderMessage } from "../../../protocol/points/messages.ts";
import type { Frame } from "../../../protocol/wire.ts";
import { recycle } from "../../../storage/blocks/bulk-buffers.ts";
import type { Channel } from "../../transport/network.ts";
import { pointCodec, say } from "../replicas/point-link.ts";

type Answer<Type extends PointKeeperMessage["type"]> = Extract<PointKeeperMessage, { type: Type }>;

/** The other host does not take the point, or cannot go on with it. `code` is one of our error codes. */
export class PointRefused extends Error {
  override readonly name = "PointRefused";
  readonly code: string;

  constructor({ code, reason }: { code: string; reason: string }) {
    super(reason);
    this.code = code;
  }
}

export type TalkOptions = {
  vbdSizesBytes: readonly number[];
  /** Returns what to send instead of a frame with blocks. */
  pack(frame: Frame): Promise<Frame>;
  /** Called with the optional features that the other host has. */
  peerHas(abilities: readonly string[]): void;
};

export class PointTalk {
  ownBlocks: Answer<"own-blocks"> | undefined;
  readonly #channel: Channel;
  readonly #options: TalkOptions;
  readonly #waiting = new Map<string, PromiseWithResolvers<PointKeeperMessage>>();
  #failure: Error | undefined;

  constructor(channel: Channel, options: TalkOptions) {
    this.#channel = channel;
    this.#options = options;
    void this.#read();
  }

  async begin(message: Extract<PointSenderMessage, { type: "begin" }>): Promise<Answer<"accept">> {
    return this.#ask(message, "accept", "accept");
  }

  async hashes(message: Extract<PointSenderMessage, { type: "ask-hashes" }>): Promise<Uint8Array> {
    const { vbd, level, start } = message;
    return (await this.#ask(message, "hashes", keyOf({ type: "hashes", vbd, level, start }))).digests;
  }

  /** Resolves when the other host has written the blocks. */
  async blocks(message: Extract<PointSenderMessage, { type: "blocks" | "hole" }>): Promise<void> {
    await this.#ask(message, "stored", keyOf({ type: "stored", ticket: message.ticket }));
  }

  /** Resolves when the other host's replica durably equals this point. */
  async point(message: Extract<PointSenderMessage, { type: "point" }>): Promise<void> {
    await this.#ask(message, "whole", "whole");
  }

  /** Sends a message that has no answer. */
  async tell(
    message: Extract<PointSenderMessage, { type: "schedules" | "choices" | "exported" | "frozen" }>,
  ): Promise<void> {
    await say(this.#channel, message);
  }

  end(error: Error): void {
    this.#fail(error);
    this.#channel.abort(error);
  }

  async #ask<Type extends PointKeeperMessage["type"]>(
    message: PointSenderMessage,
    _type: Type,
    key: string,
  ): Promise<Answer<Type>> {
    if (this.#failure !== undefined) throw this.#failure;
    const answer = Promise.withResolvers<PointKeeperMessage>();
    // The session may end while the message is still being sent. Then `say` rejects first.
    answer.promise.catch(() => undefined);
    this.#waiting.set(key, answer);
    try {
      for (const whole of pointCodec.encode(message, true)) {
        const frame = message.type === "blocks" ? await this.#options.pack(whole) : whole;
        await this.#channel.send(frame);
        frame.forEach(recycle);
      }
    } catch (error) {
      // Prefer the reason that the other host gave to the error of the lost connection.
      throw this.#failure ?? error;
    }
    return (await answer.promise) as Answer<Type>;
  }

  async #read(): Promise<void> {
    const decoder = pointCodec.decodeKeeper();
    decoder.setVbds(this.#options.vbdSizesBytes);
    try {
      for await (const frame of this.#channel.frames()) {
        const message = decoder.decode(frame);
        if (message !== undefined) this.#received(message);
      }
      this.#fail(new Error("the other host closed the connection"));
    } catch (error) {
      this.#fail(toError(error));
    }
  }

  #received(message: PointKeeperMessage): void {
    if (message.type === "abilities") {
      this.#options.peerHas(message.names);
      return;
    }
    if (message.type === "stored-batch") {
      for (const ticket of message.tickets) this.#received({ type: "stored", ticket });
      return;
    }
    if (message.type === "own-blocks") {
      this.ownBlocks = message;
      return;
    }
    if (message.type === "refuse" || message.type === "failed") {
      this.#fail(new PointRefused(message));
      return;
    }
    const key = keyOf(message);
    const answer = this.#waiting.get(key);
    if (answer === undefined)
      throw new Error(`the other host sent a message that was not requested: ${message.type}`);
    this.#waiting.delete(key);
    answer.resolve(message);
  }

  #fail(error: Error): void {
    this.#failure ??= error;
    for (const { reject } of this.#waiting.values()) reject(this.#failure);
    this.#waiting.clear();
  }
}

/** Returns the key under which a request waits for this answer. */
function keyOf(
  message:
    | Exclude<PointKeeperMessage, { type: "hashes" }>
    | Pick<Answer<"hashes">, "type" | "vbd" | "level" | "start">,
): string {
  if (message.type === "stored") return `stored ${message.ticket}`;
  if (message.type === "hashes") return `hashes ${message.vbd} ${message.level} ${message.start}`;
  return message.type;
}
