/**
 * Requests that arrange a rendezvous ("meeting") at a relay (CLUSTER.md §17.4). Unknown fields are ignored, so that
 * later versions can add some.
 */

import { z } from "zod";
import { MEETING_PROTOCOL } from "../../../protocol/limits.ts";
import type { Connection } from "../../transport/network.ts";
import { askHost, IdText } from "../peers/request.ts";

export const SEAT_ADDRESSES_MAX = 32;
/** Maximum number of tickets that a host registers at a relay: one for each open invitation. */
const SEATS_MAX = 1024;

export const Hex16 = z.string().regex(/^[0-9a-f]{32}$/);
export const Addresses = z.array(z.string().max(512)).max(SEAT_ADDRESSES_MAX);

/**
 * What a meeting is for. `control` and `data`: a connection of that network. `socket`: a plain socket for the control
 * process (`plain-sockets.ts`), which the relay treats like data, but stops last.
 */
const Purpose = z.enum(["control", "data", "socket"]);
export type Purpose = z.infer<typeof Purpose>;

/** A ticket, and the host's multiaddrs at which it can be presented. */
export const NamedSeat = z.object({ ticket: Hex16, addresses: Addresses });
export type NamedSeat = z.infer<typeof NamedSeat>;

const Rate = z.number().positive().optional();
/** `id` names the plain socket that the meeting is for. */
const about = { with: IdText, lane: Purpose, punches: z.boolean(), id: Hex16.optional() };

const Arrange = z.object({ ask: z.literal("arrange"), ...about, mayRelay: z.boolean() });
export type Arrange = z.infer<typeof Arrange>;

const Come = z.object({ ask: z.literal("come"), ...about, seat: NamedSeat, bytesPerSecondMax: Rate });
export type Come = z.infer<typeof Come>;

export const Request = z.discriminatedUnion("ask", [
  Arrange,
  Come,
  z.object({ ask: z.literal("terms"), with: IdText.optional() }),
  z.object({
    ask: z.literal("seats"),
    seats: z.array(z.object({ ticket: Hex16, validMs: z.number().min(0) })).max(SEATS_MAX),
  }),
]);
export type Request = z.infer<typeof Request>;

/**
 * Why two hosts cannot connect. `no-relay`: no member that both can dial will relay. `not-carried`: no hole was punched,
 * and no relay forwards such data. `unreachable`: any other reason.
 */
export const Obstacle = z.enum(["no-relay", "not-carried", "unreachable"]);
export type Obstacle = z.infer<typeof Obstacle>;

export const Arranged = z.union([
  z.object({ seat: NamedSeat, bytesPerSecondMax: Rate }),
  z.object({ obstacle: Obstacle.catch("unreachable"), reason: z.string().max(4096) }),
]);
export type Arranged = z.infer<typeof Arranged>;

/** What a relay has carried in this month, its limit, and the lower limit at which it stops disks and memory. */
const Quota = z.object({
  monthBytes: z.int().min(0),
  bytesMax: z.int().min(0),
  diskBytesMax: z.int().min(0),
});
export type Quota = z.infer<typeof Quota>;

/** `reaches`: the relay is willing to arrange meetings with the host that the request names, and has a direct connection with it. */
export const Terms = z.object({
  carriesData: z.boolean(),
  bytesPerSecondMax: Rate,
  reaches: z.boolean(),
  quota: Quota.optional(),
});
export type Terms = z.infer<typeof Terms>;

/** Sends a request on the given connection. Never dials, because a dial could start another rendezvous. */
export function askOver(connection: Connection, request: Request, signal: AbortSignal): Promise<unknown> {
  const to = { host: connection.peer, protocol: MEETING_PROTOCOL };
  return askHost({ connect: async () => connection }, to, request, signal);
}
