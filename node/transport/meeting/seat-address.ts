/**
 * Addresses for reaching an inviter that cannot be dialled. It registers a ticket (a "seat") at its relays, valid as
 * long as the invitation. The ticket is a hash of the invitation's secret, so a relay cannot use the invitation.
 */

import { createHash } from "node:crypto";
import type { HostId } from "../network.ts";
import type { Seat } from "./attend.ts";
import { endpointOf } from "./targets.ts";
import { TICKET_SIZE } from "./wire.ts";

export function seatTicket(secret: Uint8Array): string {
  return createHash("sha256")
    .update("sojourn seat 1")
    .update(secret)
    .digest()
    .toString("hex", 0, TICKET_SIZE);
}

/** Returns the address at which `Network.dial` reaches the inviter through the relay with this multiaddr. */
export function seatAddress(
  relay: string,
  { secret, inviter }: { secret: Uint8Array; inviter: HostId },
): string {
  return `${relay}/seat/${seatTicket(secret)}/p2p/${inviter}`;
}

/** Parses a result of `seatAddress`; undefined for any other address. */
export function parseSeatAddress(address: string): (Seat & { peer: HostId }) | undefined {
  const [, ticket, peer] = /\/seat\/([0-9a-f]{32})\/p2p\/(\w+)$/.exec(address) ?? [];
  const endpoint = endpointOf(address);
  if (ticket === undefined || peer === undefined || endpoint === undefined) return undefined;
  return { endpoints: [endpoint], ticket, peer };
}
