/**
 * Makes a TLS 1.3 handshake on a connected socket, with the settings of libp2p's specification. It does not check the
 * peer's identity.
 */

import type { Socket } from "node:net";
import { connect, createServer, type TLSSocket } from "node:tls";

/**
 * The ALPN name that stands for "no muxer chosen". Every list of names must contain it; a peer without it
 * does not speak libp2p.
 */
export const ALPN_LIBP2P = "libp2p";

export type Credentials = { cert: string; key: string };

export type HandshakeOptions = {
  role: "client" | "server";
  credentials: Credentials;
  /**
   * The protocols that can carry many streams over this connection (muxers), in order of preference. They are offered
   * with ALPN during the TLS handshake.
   */
  muxers: readonly string[];
  signal: AbortSignal | undefined;
};

/** AES-128 comes first, because it is the cheapest on processors with AES instructions. */
const CIPHERS = "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256";

/** Makes the handshake and returns a paused TLSSocket. The caller attaches its listeners and resumes it. */
export function handshake(socket: Socket, options: HandshakeOptions): Promise<TLSSocket> {
  const { role, signal } = options;
  return new Promise((resolve, reject) => {
    const begun = role === "client" ? asClient(socket, options) : asServer(socket, options);
    const fail = (error: unknown): void => {
      forget();
      begun.destroy();
      reject(error);
    };
    const onAbort = (): void => fail(signal?.reason);
    const onClose = (): void => fail(new Error("the connection was closed during the TLS handshake"));
    const forget = (): void => {
      signal?.removeEventListener("abort", onAbort);
      socket.removeListener("close", onClose);
    };
    signal?.addEventListener("abort", onAbort);
    socket.once("close", onClose);
    begun.done.then((secured) => {
      forget();
      // Add an empty listener, because an "error" event without a listener would end the process. The caller attaches
      // its own later.
      secured.on("error", () => {});
      secured.pause();
      resolve(secured);
    }, fail);
    if (signal?.aborted) onAbort();
  });
}

type Begun = { done: Promise<TLSSocket>; destroy(): void };

function asClient(socket: Socket, { credentials, muxers }: HandshakeOptions): Begun {
  const { promise, resolve, reject } = Promise.withResolvers<TLSSocket>();
  const tls = connect({ socket, ...common(credentials), ALPNProtocols: [...muxers, ALPN_LIBP2P] });
  tls.once("secureConnect", () => resolve(tls));
  tls.on("error", reject);
  return { done: promise, destroy: () => destroy(tls, socket) };
}

/**
 * Makes the server's side of the handshake, by passing the socket to a TLS server that never listens. Node documents
 * this way, and with any other, errors after the handshake do not reach the socket. Each server has its own ticket
 * keys, so no session is ever resumed.
 */
function asServer(socket: Socket, { credentials, muxers }: HandshakeOptions): Begun {
  const { promise, resolve, reject } = Promise.withResolvers<TLSSocket>();
  const server = createServer({
    ...common(credentials),
    requestCert: true,
    honorCipherOrder: true,
    ALPNCallback: ({ protocols }) => {
      if (!protocols.includes(ALPN_LIBP2P)) return undefined;
      return protocols.find((name) => muxers.includes(name)) ?? ALPN_LIBP2P;
    },
  });
  let tls: TLSSocket | undefined;
  server.once("secureConnection", (secured) => {
    tls = secured;
    resolve(secured);
  });
  server.on("tlsClientError", (error, failed) => {
    tls = failed;
    reject(error);
  });
  server.on("error", reject);
  server.emit("connection", socket);
  return { done: promise, destroy: () => destroy(tls, socket) };
}

function destroy(tls: TLSSocket | undefined, socket: Socket): void {
  tls?.on("error", () => {});
  tls?.destroy();
  socket.destroy();
}

/**
 * The TLS options of both sides. They turn Node's own check of the certificate off, because it would fail for
 * a self-signed one. The caller must check the identity itself.
 */
function common(credentials: Credentials) {
  return {
    ...credentials,
    minVersion: "TLSv1.3" as const,
    maxVersion: "TLSv1.3" as const,
    ciphers: CIPHERS,
    rejectUnauthorized: false,
  };
}
