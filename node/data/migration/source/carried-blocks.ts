/**
 * Counts the blocks whose contents the link has carried to the destination. `protocol/pace.ts` derives the link's speed
 * from this count. A zero block does not count, and neither does one that the destination found on its own disks: the
 * link carries next to nothing for them.
 */

import { countOf } from "../../../../protocol/block-sender.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";

type BlocksMessage = Extract<SourceMessage, { type: "blocks" | "offer" }>;

export class CarriedBlocks {
  /**
   * For each ticket (the number of a message with blocks), how many blocks with contents were sent. The destination
   * never answers a ticket that was lost with its link, so these blocks do not count.
   */
  readonly #sent = new Map<number, number>();
  #count = 0;

  get count(): number {
    return this.#count;
  }

  /**
   * Notes a message that is about to be sent, and returns it. An offer carries no contents; the blocks that the
   * destination lacks follow it with the same ticket.
   */
  sending<Message extends BlocksMessage>(message: Message): Message {
    this.#sent.set(message.ticket, message.type === "blocks" ? countOf(message.runs) : 0);
    return message;
  }

  /** Call this when the destination has stored the blocks of this ticket. */
  stored(ticket: number): void {
    this.#count += this.#sent.get(ticket) ?? 0;
    this.#sent.delete(ticket);
  }
}
