/** Answers several long messages of blocks with one message, because an answer costs both hosts a turn of their event loop. */

import { BLOCKS_PER_MESSAGE_MAX, STORED_TICKETS_MAX } from "../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { Channel } from "../../transport/network.ts";

type Answer = Extract<DestinationMessage, { type: "stored" | "stored-batch" }>;

/** A shorter message is answered at once: it may be the last of a round. */
const LONG_BYTES = (BLOCKS_PER_MESSAGE_MAX * BLOCK_SIZE_BYTES) / 2;
/** The answer leaves when no blocks were stored for this long. */
const PAUSE_MS = 5;

export class StoredBatch {
  readonly #send: (answer: Answer) => void;
  readonly #isUnderstood: boolean;
  readonly #long = new Set<number>();
  readonly #tickets: number[] = [];
  #timer: NodeJS.Timeout | undefined;

  constructor({ hasPipeline = false }: Pick<Channel, "hasPipeline">, send: (answer: Answer) => void) {
    this.#isUnderstood = hasPipeline;
    this.#send = send;
  }

  arrived({ ticket, purpose, data }: Extract<SourceMessage, { type: "blocks" }>): void {
    if (this.#isUnderstood && purpose === "precopy" && data.length >= LONG_BYTES) this.#long.add(ticket);
  }

  stored(ticket: number): void {
    this.#tickets.push(ticket);
    if (!this.#long.delete(ticket) || this.#tickets.length === STORED_TICKETS_MAX) this.flush();
    else this.#timer = this.#timer?.refresh() ?? setTimeout(() => this.flush(), PAUSE_MS);
  }

  /** Call this before any other answer, so that the answers keep their order. */
  flush(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    const tickets = this.#tickets.splice(0);
    if (tickets.length > 1) this.#send({ type: "stored-batch", tickets });
    else if (tickets.length === 1) this.#send({ type: "stored", ticket: tickets[0]! });
  }
}
