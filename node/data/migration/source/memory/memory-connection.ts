/** The connection that carries the VM's memory, beside the one with the migration's messages. */

import { MEMORY_PROTOCOL } from "../../../../../protocol/limits.ts";
import type { SourceMessage } from "../../../../../protocol/messages.ts";
import type { Channel, Connection, Pace } from "../../../../transport/network.ts";
import { codec } from "../../../transfer/codec.ts";

/** Connects to the destination before the connection is needed. */
export class MemoryDial {
  readonly #dial: () => Promise<Connection>;
  #ahead: { connection: Promise<Connection>; isClosed: boolean } | undefined;
  #drops = 0;

  constructor(dial: () => Promise<Connection>) {
    this.#dial = dial;
  }

  /** Starts to dial. Does nothing if the connection is open or being dialled already. */
  begin(): void {
    if (this.#ahead?.isClosed === false) return;
    const ahead = { connection: this.#dial(), isClosed: false };
    const close = (): void => {
      ahead.isClosed = true;
    };
    ahead.connection.then((connection) => connection.onClose(close), close);
    this.drop();
    this.#ahead = ahead;
  }

  /**
   * Returns the connection that `begin` has made. If there is none, or if it was lost, makes one. Returns undefined if
   * `drop` was called meanwhile.
   */
  async take(): Promise<Connection | undefined> {
    const drops = this.#drops;
    const ahead = this.#ahead;
    this.#ahead = undefined;
    const made = await ahead?.connection.catch(() => undefined);
    const connection = made === undefined || ahead?.isClosed ? await this.#dial() : made;
    if (drops === this.#drops) return connection;
    await connection.close().catch(() => undefined);
    return undefined;
  }

  /** Closes the connection, unless `take` has returned it already. */
  drop(): void {
    this.#drops += 1;
    const ahead = this.#ahead;
    this.#ahead = undefined;
    ahead?.connection.then((connection) => connection.close()).catch(() => undefined);
  }
}

/** Wait at most this long for an orderly close, because a peer that reads nothing never answers it. */
const CLOSE_TIMEOUT_MS = 1_000;

/** The separate connection that carries the memory. It ends with the session. */
export class MemoryConnection {
  readonly connection: Connection;
  #channel: Channel | undefined;
  #closing: Promise<void> | undefined;

  constructor(connection: Connection) {
    this.connection = connection;
    connection.sendSteadily();
  }

  pace(): Pace | undefined {
    return this.connection.pace();
  }

  /** Opens the channel for the memory. `opening` names the memory stream and the offset at which it continues. */
  async open(
    opening: Extract<SourceMessage, { type: "memory-open" }>,
    signal: AbortSignal,
  ): Promise<Channel> {
    this.#channel = await this.connection.openEarly(MEMORY_PROTOCOL, signal);
    for (const frame of codec.encode(opening)) await this.#channel.send(frame);
    return this.#channel;
  }

  /**
   * Calls `listener` if the channel fails. This connection can be lost while the session lives, and
   * a sender that waits for `memory-taken` would never notice.
   */
  onLoss(listener: (error: unknown) => void): void {
    this.#channel
      ?.frames()
      .next()
      .catch((error: unknown) => {
        if (this.#closing === undefined) listener(error);
      });
  }

  /**
   * Closes the channel cleanly. Otherwise the peer might think that a complete stream was cut off. Never rejects.
   * Idempotent.
   */
  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    await this.#channel?.close(AbortSignal.timeout(CLOSE_TIMEOUT_MS)).catch(() => undefined);
    await this.connection.close().catch(() => undefined);
  }
}
