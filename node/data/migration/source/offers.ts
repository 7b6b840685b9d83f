/**
 * Offers blocks to the destination by their digests, where the link is so slow that asking first saves time. The
 * destination names those that it does not find on its disks, and only these are sent.
 */

import { ProtocolError } from "../../../../protocol/errors.ts";
import { DIGEST_SIZE_BYTES } from "../../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage, VbdIndex } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../../../protocol/units.ts";
import { digestOf } from "../../../../storage/blocks/digests.ts";
import type { Pace } from "../../../transport/network.ts";
import { blocksIn, runsOf } from "../../transfer/block-runs.ts";
import type { RateLimiter } from "../../transfer/rate-limiter.ts";
import { isSlow } from "../../transfer/slow-link.ts";

type BlocksMessage = Extract<SourceMessage, { type: "blocks" }>;
type OfferMessage = Extract<SourceMessage, { type: "offer" }>;

/** A message with fewer blocks than this is sent without an offer, because the offer would cost a round trip. */
const BLOCKS_MIN = 16;
/**
 * While offers find almost nothing at the destination, the source offers only one in `SAMPLE_EVERY` messages, and sends
 * the others at once. So the link is never idle. The samples go on, because the destination may still be reading its
 * disks.
 */
const SAMPLE_EVERY = 4;
/**
 * All messages are offered while the destination had at least this share of the last `COUNTED_BLOCKS` offered
 * blocks. This small share is enough, because a digest is at most a fiftieth as long as a compressed block.
 */
const SHARE_MIN = 0.02;
const COUNTED_BLOCKS = 1024;

/** The first blocks of a migration are sent at once, so that the link has work until the first answer comes. */
const FIRST_BLOCKS = 512;

export class Offers {
  readonly #limiter: RateLimiter;
  readonly #open = new Map<number, Pick<BlocksMessage, "purpose" | "vbd"> & { blocks: readonly number[] }>();
  /** The latest answers: how many blocks were offered, and how many of them the destination had. */
  readonly #answers: { offered: number; found: number }[] = [];
  #firstBlocksLeft = FIRST_BLOCKS;
  #sentSinceSample = 0;

  constructor(limiter: RateLimiter) {
    this.#limiter = limiter;
  }

  /** Call this when a session begins or ends: earlier offers get no answer. */
  forget(): void {
    this.#open.clear();
  }

  /**
   * True if the destination has had some of the blocks that were offered lately. Then offer all blocks, and as early as
   * possible: the link carries other blocks until the answer comes.
   */
  get areWorthwhile(): boolean {
    const offered = this.#answers.reduce((sum, answer) => sum + answer.offered, 0);
    const found = this.#answers.reduce((sum, answer) => sum + answer.found, 0);
    return found > offered * SHARE_MIN;
  }

  /** Returns the offer to send instead of `message`, or the message itself. */
  of(message: BlocksMessage, link: Pace | undefined): BlocksMessage | OfferMessage {
    const { data, ...head } = message;
    const blocks = blocksIn(message.runs);
    // After the handover a guest may wait for the next block, so there is no time to ask.
    if (message.purpose !== "precopy" || blocks.length < BLOCKS_MIN) return message;
    if (this.#firstBlocksLeft > 0) {
      this.#firstBlocksLeft -= blocks.length;
      return message;
    }
    if (!isSlow(link, this.#limiter)) return message;
    this.#sentSinceSample = (this.#sentSinceSample + 1) % SAMPLE_EVERY;
    if (this.#sentSinceSample !== 1 && !this.areWorthwhile) return message;
    const digests = new Uint8Array(blocks.length * DIGEST_SIZE_BYTES);
    for (const place of blocks.keys()) {
      const from = place * BLOCK_SIZE_BYTES;
      digests.set(digestOf(data.subarray(from, from + BLOCK_SIZE_BYTES)), place * DIGEST_SIZE_BYTES);
    }
    this.#open.set(message.ticket, { purpose: message.purpose, vbd: message.vbd, blocks });
    return { ...head, type: "offer", digests };
  }

  /**
   * Handles the destination's answer to an offer, which names the blocks that the destination lacks. Returns these
   * blocks, to be sent. Throws ProtocolError if there was no such offer.
   */
  lacking({ ticket, places }: Extract<DestinationMessage, { type: "lacking" }>): {
    purpose: BlocksMessage["purpose"];
    vbd: VbdIndex;
    runs: readonly BlockRun[];
    /** How many blocks were offered. */
    offered: number;
  } {
    const offer = this.#open.get(ticket);
    this.#open.delete(ticket);
    const blocks = blocksIn(places).map((place) => offer?.blocks[place]);
    if (offer === undefined || blocks.includes(undefined)) {
      throw new ProtocolError({
        code: "PROTOCOL_BAD_FIELD",
        field: "lacking.ticket",
        reason: "the destination requested blocks that were not offered",
      });
    }
    this.#count(offer.blocks.length, blocks.length);
    const { purpose, vbd } = offer;
    return { purpose, vbd, runs: runsOf(blocks as number[]), offered: offer.blocks.length };
  }

  /**
   * Call this when the destination has stored the blocks of the message with this ticket (number). Returns the number
   * of offered blocks if the destination had them all, and otherwise 0.
   */
  stored(ticket: number): number {
    const offer = this.#open.get(ticket);
    if (offer === undefined) return 0;
    this.#open.delete(ticket);
    this.#count(offer.blocks.length, 0);
    return offer.blocks.length;
  }

  #count(offered: number, lacking: number): void {
    this.#answers.push({ offered, found: offered - lacking });
    let counted = this.#answers.reduce((sum, answer) => sum + answer.offered, 0);
    while (counted - this.#answers[0]!.offered >= COUNTED_BLOCKS) counted -= this.#answers.shift()!.offered;
  }
}
