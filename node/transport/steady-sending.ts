/**
 * Prepares a connection for bulk data.
 *
 * It chooses the congestion control of TCP: CUBIC on a short path, BBR on a long one.
 *
 * To measure the path, BBR sends almost nothing for 200 ms every ten seconds. Bulk data can wait, but the last memory
 * pages of a frozen guest cannot: on loopback, about one migration in thirty froze the guest for 100 ms longer. CUBIC
 * never pauses, and on a short path it is as fast. On a long path, lost packets slow CUBIC down much more than the
 * pauses slow BBR, and CUBIC fills the queues of the routers, behind which the hosts' other messages wait.
 *
 * If the administrator has set another algorithm, it is not changed.
 *
 * On a long path, it also enlarges the send buffer. With the usual 4 MiB, a route of 100 ms carries only some 30 MB/s,
 * however fast its links are.
 */

import type { Socket } from "node:net";
import { congestionControl, setCongestionControl, setInFlightMax, tcpInfo } from "./socket-options.ts";

const SHORT_WAY_US = 5_000;
/** The send buffer's size: enough for 1 Gbit/s at a round trip of 100 ms. The kernel doubles it for its bookkeeping. */
const FAR_IN_FLIGHT_BYTES = 16 << 20;
/**
 * The algorithms that the system has refused. They are not tried again, because each attempt may make the kernel look for a
 * module, and this process waits meanwhile.
 */
const refused = new Set<string>();

/**
 * Prepares this socket for bulk data. If the system refuses a setting, that stays as it is. Most distributions have BBR as a
 * kernel module, which the kernel loads here if this process is root's.
 */
export function sendSteadily(socket: Socket): void {
  const present = congestionControl(socket);
  const info = tcpInfo(socket);
  if (present === undefined || info === undefined) return;
  const better = betterControl(present, info.minRttUs);
  if (better !== undefined && !refused.has(better)) {
    if (!setCongestionControl(socket, better) && congestionControl(socket) !== undefined) refused.add(better);
  }
  const bytes = inFlightMaxFor(congestionControl(socket) ?? present, info.minRttUs);
  if (bytes !== undefined) setInFlightMax(socket, bytes);
}

/**
 * Returns the size of the send buffer; undefined to keep the default. Only BBR gets a large one: other algorithms would
 * fill the routers' queues with it, and delay the hosts' other messages.
 */
export function inFlightMaxFor(control: string, minRttUs: number): number | undefined {
  return control.startsWith("bbr") && minRttUs > SHORT_WAY_US ? FAR_IN_FLIGHT_BYTES : undefined;
}

/** Returns the algorithm that suits the path better than the present one; undefined if the present one should stay. */
export function betterControl(present: string, minRttUs: number): "bbr" | "cubic" | undefined {
  const isShort = minRttUs <= SHORT_WAY_US;
  if (isShort && present.startsWith("bbr")) return "cubic";
  if (!isShort && present === "cubic") return "bbr";
  return undefined;
}
