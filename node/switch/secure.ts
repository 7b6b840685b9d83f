/** TLS 1.3 with a key that only a link's two hosts know. So the switch needs neither a certificate nor the host's key. */

import type { Socket } from "node:net";
import { connect, createServer, type TLSSocket } from "node:tls";
import type { Handover } from "./orders.ts";

const OPTIONS = { minVersion: "TLSv1.3", ciphers: "TLS_AES_128_GCM_SHA256" } as const;
const HANDSHAKE_MS = 15_000;
/** Each host first sends one byte of flags. */
const TIED_FLAG = 1;

/** The result of the TLS handshake. `socket` is paused. */
export type Secured = { socket: TLSSocket; isPeerTied: boolean };

/** Makes the TLS handshake. Rejects unless the peer has the same key; the caller must then destroy `plain`. */
export function secure(
  plain: Socket,
  { key, isClient, isTied }: Pick<Handover, "key" | "isClient" | "isTied">,
): Promise<Secured> {
  const psk = Buffer.from(key, "hex");
  const { promise, resolve, reject } = Promise.withResolvers<Secured>();
  const timer = setTimeout(() => reject(new Error("the other host does not answer")), HANDSHAKE_MS);
  const greet = (socket: TLSSocket): void => {
    socket.on("error", reject);
    // Check that the server used the pre-shared key, not a certificate. TLS 1.3 reports that as a resumed session.
    if (!socket.isSessionReused()) {
      reject(new Error("the other end does not have the link's key"));
      return;
    }
    socket.write(Uint8Array.of(isTied ? TIED_FLAG : 0));
    socket.once("data", (piece: Buffer) => {
      socket.pause().unshift(piece.subarray(1));
      resolve({ socket, isPeerTied: (piece[0]! & TIED_FLAG) !== 0 });
    });
  };
  plain
    .on("error", reject)
    .once("close", () => reject(new Error("the other host has closed the connection")));
  if (isClient) {
    const pskCallback = () => ({ psk, identity: "sojourn link" });
    const client = connect({ socket: plain, ...OPTIONS, pskCallback, checkServerIdentity: () => undefined });
    client.on("error", reject).once("secureConnect", () => greet(client));
  } else {
    createServer({ ...OPTIONS, pskCallback: () => psk })
      .on("tlsClientError", reject)
      .on("secureConnection", greet)
      .emit("connection", plain);
  }
  return promise.finally(() => clearTimeout(timer));
}
