/**
 * A libp2p connection whose data goes through a TLSSocket, which uses the TCP connection's socket.
 *
 * libp2p still closes and aborts the TCP connection. Here both calls go through TLS, so that queued data leaves
 * first. Never call `resetAndDestroy()` on a socket that TLS wraps: that is a use after free, and crashes the process
 * (Node 20 to 24).
 */

import { once } from "node:events";
import type { Socket } from "node:net";
import type { TLSSocket } from "node:tls";
import type { AbortOptions } from "@libp2p/interface";
import { AbstractMultiaddrConnection } from "@libp2p/utils";
import type { Uint8ArrayList } from "uint8arraylist";
import { writeAll } from "./counted-tcp.ts";
import { TlsReading } from "./tls-reading.ts";

/**
 * Takes the socket away from its TCP connection, so that TLS can use it. Bytes that were already read are put back: a
 * dialling host may send its ClientHello together with the protocol that it proposes.
 */
export async function takeOver(raw: AbstractMultiaddrConnection, socket: Socket): Promise<void> {
  socket.pause();
  raw.sendReset = () => void socket.destroy();
  const early: Uint8Array[] = [];
  const collect = (event: { data: Uint8Array | Uint8ArrayList }): void =>
    void early.push(event.data.subarray());
  if (raw.readBufferLength > 0) {
    raw.addEventListener("message", collect);
    // Wait for a microtask: then the new listener has received the bytes that were already buffered.
    await Promise.resolve();
    raw.removeEventListener("message", collect);
    if (raw.readBufferLength > 0)
      throw new Error("data that arrived before the TLS handshake could not be passed to TLS");
  }
  // Remove all "data" listeners. At this point there is only the TCP connection's own one.
  socket.removeAllListeners("data");
  if (early.length > 0) socket.unshift(Buffer.concat(early));
  socket.pause();
}

export class TlsConnection extends AbstractMultiaddrConnection {
  readonly #raw: AbstractMultiaddrConnection;
  readonly #tls: TLSSocket;
  #leaving = false;

  constructor(raw: AbstractMultiaddrConnection, tls: TLSSocket) {
    super(settingsOf(raw));
    this.#raw = raw;
    this.#tls = tls;
    const reading = new TlsReading(tls, (bytes) => {
      if (!this.#leaving) this.onData(bytes);
    });
    tls.on("drain", () => this.safeDispatchEvent("drain"));
    tls.on("error", (error) => {
      reading.flush();
      raw.abort(error);
      this.abort(error);
    });
    const ended = (): void => {
      reading.flush();
      this.onTransportClosed();
    };
    tls.once("end", ended);
    tls.once("close", ended);
    takePlaceOf(raw, this, () => void tls.destroy());
  }

  override async close(options?: AbortOptions): Promise<void> {
    // Ignore data that arrives from now on, because the muxer, which reads it, is closed. If the muxer still answered
    // a late frame, the system would reset the connection instead of closing it.
    this.#leaving = true;
    await super.close(options);
  }

  override sendData(data: Uint8ArrayList): { sentBytes: number; canSendMore: boolean } {
    return writeAll(this.#tls, data);
  }

  /**
   * Sends the queued data and the end of the stream, then reads until the peer has closed its side, too. If unread
   * bytes were left, the system would reset the connection, and the peer could lose data.
   */
  override async sendClose({ signal }: AbortOptions = {}): Promise<void> {
    const tls = this.#tls;
    if (tls.destroyed) return;
    tls.resume();
    tls.end();
    try {
      await once(tls, "close", signal === undefined ? {} : { signal });
    } catch (error) {
      tls.destroy();
      throw error;
    }
  }

  override sendReset(error: Error): void {
    this.#tls.destroy();
    this.#raw.abort(error);
  }

  override sendPause(): void {
    this.#tls.pause();
  }

  override sendResume(): void {
    this.#tls.resume();
  }
}

/** Returns the settings for an encrypted connection on top of `raw`. */
export function settingsOf(
  raw: AbstractMultiaddrConnection,
): ConstructorParameters<typeof AbstractMultiaddrConnection>[0] {
  const { direction, remoteAddr, inactivityTimeout, maxReadBufferLength } = raw;
  return {
    log: raw.log.newScope("native-tls"),
    direction,
    remoteAddr,
    inactivityTimeout,
    maxReadBufferLength,
  };
}

/** Makes the end of `raw` go through `secured`. `destroy` closes the socket at once. */
export function takePlaceOf(
  raw: AbstractMultiaddrConnection,
  secured: AbstractMultiaddrConnection,
  destroy: () => void,
): void {
  raw.sendReset = destroy;
  raw.sendClose = (options) => secured.close(options);
  raw.sendData = () => {
    throw new Error("the TCP connection cannot be used directly once TLS has started");
  };
  raw.sendPause = () => {};
  raw.sendResume = () => {};
  raw.addEventListener("close", ({ error, local }) => {
    if (error === undefined) secured.onTransportClosed();
    else if (local === true) secured.abort(error);
    else if (secured.status === "open" || secured.status === "closing") secured.onRemoteReset();
  });
}
