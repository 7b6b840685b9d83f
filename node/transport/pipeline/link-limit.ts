/** Notices when the link is what holds a sender back. Compression saves time only then. */

import type { Socket } from "node:net";
import { isFar } from "../pace.ts";
import { setUnsentMax, type TcpInfo, tcpInfo, UNSENT_BYTES_MAX } from "../socket-options.ts";
import { wayOf } from "../ways.ts";

const PERIOD_MS = 40;
/** In a period in which the link is full, the sender waits, and the link has data, for these shares of the time. */
const FULL = { waiting: 0.5, busy: 0.7 } as const;
/** A full link counts for this long: compressed data may not fill it. Plain data then fills it again within a period. */
const VALID_MS = 3_000;
/** The kernel gets as much unsent data as the link carries in `ms`, so that the link does not wait for a thread. */
const UNSENT = { ms: 16, bytesMax: 2 << 20 } as const;

/** Totals since the connection began. `waitedMs`: for how long the sender has waited for the socket. */
export type Totals = Pick<TcpInfo, "bytesAcked" | "busyMs" | "heldByPeerMs"> & {
  atMs: number;
  waitedMs: number;
};

export class LinkLimit {
  readonly #socket: Socket;
  #last: Totals | undefined;
  #full: { atMs: number; bytesPerSecond: number } | undefined;

  constructor(socket: Socket) {
    this.#socket = socket;
  }

  /** The rate at which the link has carried data; undefined unless the link has lately been the limit. */
  get bytesPerSecond(): number | undefined {
    const full = this.#full;
    return full !== undefined && performance.now() - full.atMs < VALID_MS ? full.bytesPerSecond : undefined;
  }

  /** Call this after each long write. */
  look(waitedMs: number): void {
    const [atMs, last] = [performance.now(), this.#last];
    const info = last !== undefined && atMs - last.atMs < PERIOD_MS ? undefined : tcpInfo(this.#socket);
    if (info === undefined) return;
    const now = { ...info, atMs, waitedMs };
    this.#last = now;
    // A link to another site always counts as the limit. Its queues are so long that the sender need not wait for the socket.
    const isBeyondSite = isFar(info) || wayOf(this.#socket).way.kind === "relayed";
    if (last === undefined) {
      if (isBeyondSite) this.#full = { atMs, bytesPerSecond: 0 };
      return;
    }
    const bytesPerSecond = ((now.bytesAcked - last.bytesAcked) * 1000) / (atMs - last.atMs);
    if (isBeyondSite || wasFull(last, now)) this.#full = { atMs, bytesPerSecond };
    const unsentBytes = Math.min(UNSENT.bytesMax, Math.floor((bytesPerSecond * UNSENT.ms) / 1000));
    setUnsentMax(this.#socket, Math.max(UNSENT_BYTES_MAX, unsentBytes));
  }
}

/**
 * Whether a link within a site was the limit between two looks. A closed window means a busy receiver, which compression
 * would only slow.
 */
export function wasFull(from: Totals, to: Totals): boolean {
  const grown = (name: keyof Totals): number => (to[name] ?? 0) - (from[name] ?? 0);
  const heldMs = grown("heldByPeerMs");
  const busyMs = grown(to.busyMs === undefined ? "atMs" : "busyMs");
  return (
    grown("waitedMs") - heldMs >= grown("atMs") * FULL.waiting && busyMs - heldMs >= grown("atMs") * FULL.busy
  );
}
