/** Registers this host's invitations at its relays ("seats"), for joiners that cannot dial it (`seat-address.ts`). */

import { seatTicket } from "../../transport/meeting/seat-address.ts";
import type { Connection } from "../../transport/network.ts";
import { ipOf } from "../../transport/own-addresses.ts";
import type { ReachDeps, ReachOptions } from "./reach-deps.ts";
import type { Relays } from "./relays.ts";
import { askOver } from "./requests.ts";

const RELAYS_MAX = 16;

export type OpenInvitation = { secret: Uint8Array; expiresAtMs: number };

/** A relay at which the invitations are registered, with its multiaddrs, best first and without its id. */
export type SeatKeeper = { host: string; addresses: string[] };

export class InvitationSeats {
  readonly #deps: ReachDeps & { relays: Relays; isHidden(): boolean };
  readonly #options: ReachOptions;
  #invitations: readonly OpenInvitation[] = [];
  /** The connections on which the open invitations were sent. A relay that has restarted has a new connection. */
  #told = new WeakSet<Connection>();
  /** The relays at which invitations of this host may still be registered. */
  readonly #keepers = new Set<string>();

  constructor(deps: ReachDeps & { relays: Relays; isHidden(): boolean }, options: ReachOptions) {
    this.#deps = deps;
    this.#options = options;
  }

  /** Registers exactly these invitations at the relays. Returns the relays that accepted them, best first. */
  leave(invitations: readonly OpenInvitation[]): Promise<SeatKeeper[]> {
    this.#invitations = invitations;
    this.#told = new WeakSet();
    return this.renew();
  }

  /** Tells the relays that do not know the present invitations. Call it regularly. Never rejects. */
  async renew(): Promise<SeatKeeper[]> {
    const { relays, isHidden, clock } = this.#deps;
    const open = this.#invitations.filter(({ expiresAtMs }) => clock.wallMs() < expiresAtMs);
    const isNeeded = open.length > 0 && isHidden();
    if (!isNeeded && this.#keepers.size === 0) return [];
    const due = relays
      .candidates()
      .filter(({ peer }, index) => this.#keepers.has(peer) || (isNeeded && index < RELAYS_MAX))
      .filter((connection) => !this.#told.has(connection));
    return (await Promise.all(due.map((connection) => this.#tell(connection, open)))).flat();
  }

  async #tell(connection: Connection, open: readonly OpenInvitation[]): Promise<SeatKeeper[]> {
    const { clock, links } = this.#deps;
    const { peer: host, remoteIp } = connection;
    const seats = open.map(({ secret, expiresAtMs }) => ({
      ticket: seatTicket(secret),
      validMs: Math.max(0, expiresAtMs - clock.wallMs()),
    }));
    const told = this.#told.add(connection);
    const signal = AbortSignal.timeout(this.#options.askTimeoutMs);
    try {
      await askOver(connection, { ask: "seats", seats }, signal);
    } catch {
      // Retry only after a timeout: a relay that has refused would refuse again.
      if (signal.aborted) told.delete(connection);
      return [];
    }
    if (seats.length === 0) {
      this.#keepers.delete(host);
      return [];
    }
    this.#keepers.add(host);
    const addresses = links.addressesOf(host).map((address) => address.split("/p2p/")[0]!);
    addresses.sort((one, other) => Number(ipOf(other) === remoteIp) - Number(ipOf(one) === remoteIp));
    return [{ host, addresses }];
  }
}
