/**
 * The tickets that this host has given out. A ticket is a random text that admits one plain TCP connection, for a few
 * seconds. Members get tickets over their encrypted control connections.
 */

import { randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import { type Hello, TICKET_SIZE } from "./wire.ts";

export const TICKET_MS = 10_000;
/** Maximum number of unused tickets that one member may have asked for. A meeting takes two. */
export const OPEN_TICKETS_MAX = 128;

export type Arrival = { socket: Socket; hello: Hello };

/** `arrival` rejects when the ticket has expired or was withdrawn. */
export type Issued = { ticket: string; arrival: Promise<Arrival> };

type Open = { owner: string; arrive(arrival: Arrival): void; withdraw(): void };

export class Tickets {
  readonly #open = new Map<string, Open>();

  /** Issues a one-time ticket. Throws if `owner` has too many unused ones. */
  issue(owner: string): Issued {
    const owned = [...this.#open.values()].filter((each) => each.owner === owner);
    if (owned.length >= OPEN_TICKETS_MAX)
      throw new Error("too many relayed connections are being set up at once");
    const ticket = randomBytes(TICKET_SIZE).toString("hex");
    const { promise: arrival, resolve, reject } = Promise.withResolvers<Arrival>();
    // The ticket may expire before its user waits for it.
    arrival.catch(() => undefined);
    const end = (): void => {
      clearTimeout(timer);
      this.#open.delete(ticket);
    };
    const withdraw = (): void => {
      end();
      reject(new Error("the other host did not connect in time"));
    };
    const timer = setTimeout(withdraw, TICKET_MS).unref();
    const arrive = (arrived: Arrival): void => {
      end();
      resolve(arrived);
    };
    this.#open.set(ticket, { owner, arrive, withdraw });
    return { ticket, arrival };
  }

  /** Passes the socket to the code that waits for its ticket. Returns false if no such ticket is open. */
  redeem(arrival: Arrival): boolean {
    const open = this.#open.get(arrival.hello.ticket);
    open?.arrive(arrival);
    return open !== undefined;
  }

  withdraw(ticket: string): void {
    this.#open.get(ticket)?.withdraw();
  }

  withdrawAll(): void {
    for (const { withdraw } of [...this.#open.values()]) withdraw();
  }
}
