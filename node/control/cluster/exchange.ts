/**
 * Keeps a set of items, such as the signed entries of the member list, the same on all members (see
 * `protocol/members/exchange.ts`). Two members compare their sets at every connect, and every 30 s with one
 * member at random; new items are pushed at once.
 *
 * Received items are checked and stored frame by frame, so a peer can make this host hold one frame at most.
 * If too many of its items are refused, the exchange with it ends.
 */

import { toError } from "../../../protocol/errors.ts";
import {
  compareIds,
  decodeExchange,
  type ExchangeFrame,
  encodeExchange,
  encodeSummaryFields,
  ITEM_ID_SIZE,
  itemFrames,
} from "../../../protocol/members/exchange.ts";
import type { Log } from "../../system/log.ts";
import type { Channel, Connection, Network } from "../../transport/network.ts";
import { sha256 } from "../../transport/signing.ts";

export type Topic = {
  readonly protocol: string;
  /** Returns the items to compare with other members; undefined while this host has no cluster. */
  set(): { ids(): string[]; get(id: string): Uint8Array | undefined } | undefined;
  /**
   * Checks the items that `from` sent, and stores the valid ones. Resolves when they are safely on the disk.
   */
  learn(items: readonly Uint8Array[], from: string): Promise<{ refused: readonly string[] }>;
};

/**
 * Maximum number of refused items that a peer may send in one exchange or push. An honest peer stays far below this
 * limit.
 */
const REFUSED_MAX = 100;
/**
 * Maximum number of messages with new items that are read from one peer in a second. The rest is dropped, and the next
 * comparison of the whole sets brings those items again.
 */
const PUSHES_PER_SECOND_MAX = 50;
const EXCHANGE_TIMEOUT_MS = 30_000;

export class Exchange {
  readonly #topic: Topic;
  readonly #log: Log;
  /** By peer: how many messages with new items it has sent in the current second. */
  readonly #pushes = new Map<string, { second: number; count: number }>();

  constructor(topic: Topic, log: Log) {
    this.#topic = topic;
    this.#log = log;
  }

  async serve(network: Network): Promise<void> {
    await network.handle(this.#topic.protocol, (channel) => this.#answer(channel));
  }

  /**
   * Compares this host's items with the peer's, and exchanges those that one of them lacks. Afterwards both
   * have the same items, except those that one of them refused.
   */
  async run(connection: Connection): Promise<void> {
    const set = this.#topic.set();
    if (set === undefined) return;
    const signal = AbortSignal.timeout(EXCHANGE_TIMEOUT_MS);
    const channel = await connection.open(this.#topic.protocol, signal);
    try {
      await send(channel, { type: "summary", summary: summaryOf(set.ids()) }, signal);
      const frames = channel.frames(signal);
      const answer = await next(frames);
      if (answer.type === "ids") {
        const { weLack, theyLack } = compareIds(set.ids(), answer.ids);
        for (const frame of itemFrames(itemsOf(set, theyLack))) await send(channel, frame, signal);
        await send(channel, { type: "want", ids: weLack }, signal);
        await this.#learnUntilEnd(frames, connection.peer);
      }
      await channel.close(signal);
    } catch (error) {
      channel.abort(toError(error));
      throw error;
    }
  }

  /** Sends new items to the peer. Resolves when the peer has accepted or refused them. */
  async push(
    connection: Connection,
    items: readonly Uint8Array[],
    { timeoutMs = EXCHANGE_TIMEOUT_MS } = {},
  ): Promise<void> {
    const signal = AbortSignal.timeout(timeoutMs);
    const channel = await connection.open(this.#topic.protocol, signal);
    for (const frame of itemFrames(items)) await send(channel, frame, signal);
    await channel.close(signal);
    await channel.frames(signal).next();
  }

  async #answer(channel: Channel): Promise<void> {
    const set = this.#topic.set();
    const signal = AbortSignal.timeout(EXCHANGE_TIMEOUT_MS);
    if (set === undefined) throw new Error("this host belongs to no cluster");
    let refused = 0;
    for await (const bytes of channel.frames(signal)) {
      const frame = decodeExchange(bytes);
      switch (frame.type) {
        case "summary": {
          const ids = set.ids();
          const isSame = summaryOf(ids).equals(frame.summary);
          await send(channel, isSame ? { type: "same" } : { type: "ids", ids }, signal);
          break;
        }
        case "items":
          if (this.#isFlood(channel.peer)) throw new Error("the other host sends too many updates");
          refused += (await this.#topic.learn(frame.items, channel.peer)).refused.length;
          if (refused > REFUSED_MAX) throw new Error(`${refused} of the other host's records were refused`);
          break;
        case "want":
          for (const each of itemFrames(itemsOf(set, frame.ids))) await send(channel, each, signal);
          await send(channel, { type: "end" }, signal);
          break;
        default:
          throw new Error(`the other host sent an unexpected message: ${frame.type}`);
      }
    }
    await channel.close(signal);
  }

  async #learnUntilEnd(frames: AsyncGenerator<Uint8Array>, from: string): Promise<void> {
    let refused = 0;
    for (;;) {
      const frame = await next(frames);
      if (frame.type === "end") return;
      if (frame.type !== "items") throw new Error(`the other host sent an unexpected message: ${frame.type}`);
      refused += (await this.#topic.learn(frame.items, from)).refused.length;
      if (refused > REFUSED_MAX) throw new Error(`${refused} of the other host's records were refused`);
    }
  }

  #isFlood(peer: string): boolean {
    const second = Math.floor(performance.now() / 1000);
    const seen = this.#pushes.get(peer);
    if (seen?.second !== second) {
      this.#pushes.set(peer, { second, count: 1 });
      return false;
    }
    seen.count += 1;
    if (seen.count !== PUSHES_PER_SECOND_MAX + 1) return seen.count > PUSHES_PER_SECOND_MAX;
    this.#log.warn("a member sends too many updates, so some are dropped", {
      peer,
      protocol: this.#topic.protocol,
    });
    return true;
  }
}

async function send(channel: Channel, frame: ExchangeFrame, signal: AbortSignal): Promise<void> {
  await channel.send(encodeExchange(frame), signal);
}

async function next(frames: AsyncGenerator<Uint8Array>): Promise<ExchangeFrame> {
  const { value, done } = await frames.next();
  if (done === true)
    throw new Error("the other host closed the connection while cluster records were compared");
  return decodeExchange(value);
}

function* itemsOf(
  set: { get(id: string): Uint8Array | undefined },
  ids: readonly string[],
): Generator<Uint8Array> {
  for (const id of new Set(ids)) {
    const item = set.get(id);
    if (item !== undefined) yield item;
  }
}

/** A large set returns the same array of ids until it changes, so that its summary is computed once. */
const SUMMARIES = new WeakMap<readonly string[], Buffer>();

function summaryOf(ids: readonly string[]): Buffer {
  const summary =
    SUMMARIES.get(ids) ?? sha256(encodeSummaryFields(ids.filter((id) => id.length === 2 * ITEM_ID_SIZE)));
  SUMMARIES.set(ids, summary);
  return summary;
}
