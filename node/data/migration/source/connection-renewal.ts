/**
 * Replaces a migration's connections before they carry too many bytes: one TLS key may encrypt only a limited amount
 * (`migration.connectionBytesMax`). This never happens between the freeze and the guest's resume at the destination,
 * because a new connection takes some hundred milliseconds. The limit leaves room for what a frozen guest still has to
 * send.
 */

import type { SourceState } from "../../../../protocol/source.ts";
import type { Connection } from "../../../transport/network.ts";

const GUEST_RUNS: ReadonlySet<SourceState["phase"]> = new Set([
  "negotiating",
  "reconciling",
  "pre-copy",
  "memory-copy",
  "post-copy",
]);

export class ConnectionRenewal {
  readonly #bytesMax: number;
  readonly #renew: (reason: string) => void;
  #connections: Connection[] = [];

  /** `renew` ends the session. The driver then opens a new one, on a new connection. */
  constructor(bytesMax: number, renew: (reason: string) => void) {
    this.#bytesMax = bytesMax;
    this.#renew = renew;
  }

  opened(connection: Connection): void {
    this.#connections.push(connection);
    connection.onClose(() => {
      this.#connections = this.#connections.filter((other) => other !== connection);
    });
  }

  /**
   * Call this after every step of the source's state machine: steps are frequent enough to notice the limit in time.
   */
  observe({ phase }: SourceState): void {
    if (!GUEST_RUNS.has(phase)) return;
    const full = this.#connections.find((connection) => carriedBytes(connection) >= this.#bytesMax);
    if (full === undefined) return;
    this.#connections = [];
    this.#renew(`the connection is renewed after ${carriedBytes(full)} bytes, to get a new encryption key`);
  }
}

/**
 * Returns the bytes carried in the busier direction: each direction has its own TLS key, and the limit is for one
 * key.
 */
function carriedBytes(connection: Connection): number {
  return Math.max(connection.bytesSent(), connection.bytesReceived());
}
