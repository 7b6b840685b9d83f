/**
 * Proves that both ends of a TLS session know the cluster secret. TLS with certificates has no place for such a
 * secret, so the two ends exchange these proofs inside the session:
 *
 *    client ── HMAC(secret, "client" ‖ session ‖ client ‖ server) ──▶ server
 *    client ◀── HMAC(secret, "server" ‖ session ‖ client ‖ server) ── server
 *
 * `session` is exported from the TLS session (RFC 5705). A man in the middle has two sessions with two exports, so he
 * cannot forward a proof. The two proofs name different roles, so he cannot send one back. The secret must be random,
 * because a peer that sees a proof can test guesses against it.
 */

import { createHmac, timingSafeEqual } from "node:crypto";
import type { TLSSocket } from "node:tls";

/** RFC 5705 asks labels that are not registered to begin with "EXPERIMENTAL". */
const EXPORT_LABEL = "EXPERIMENTAL sojourn cluster proof v1";
const TAG_SIZE = 32;

export type ProofContext = {
  /** The cluster's secret: random bytes, or derived from a random secret. */
  secret: Uint8Array;
  role: "client" | "server";
  client: Uint8Array;
  server: Uint8Array;
  signal: AbortSignal | undefined;
};

/**
 * Proves to the peer that this host knows the secret, and rejects unless the peer proves the same. Call it before the
 * session is used for anything else.
 */
export async function proveMembership(tls: TLSSocket, context: ProofContext): Promise<void> {
  const session = tls.exportKeyingMaterial(TAG_SIZE, EXPORT_LABEL, Buffer.alloc(0));
  const tagOf = (role: string): Buffer =>
    createHmac("sha256", context.secret)
      .update(role)
      .update(session)
      .update(context.client)
      .update(context.server)
      .digest();
  const theirs = context.role === "client" ? "server" : "client";
  if (context.role === "client") tls.write(tagOf("client"));
  const tag = await readExactly(tls, TAG_SIZE, context.signal);
  if (!timingSafeEqual(tag, tagOf(theirs))) throw new Error("the peer does not know the cluster secret");
  if (context.role === "server") tls.write(tagOf("server"));
}

/**
 * Reads exactly `size` bytes with one listener. Do not attach a new listener for each attempt: it would fire at every
 * tick while a message is incomplete, so a peer that sends one byte could keep this process busy for ever.
 */
export function readExactly(tls: TLSSocket, size: number, signal: AbortSignal | undefined): Promise<Buffer> {
  return new Promise((resolve, reject) => {
    const onReadable = (): void => {
      const bytes: Buffer | null = tls.read(size);
      if (bytes === null) return;
      forget();
      if (bytes.byteLength === size) resolve(bytes);
      else reject(new Error("the other host's part of the handshake is incomplete"));
    };
    const onGone = (): void => {
      forget();
      reject(new Error("the peer closed before it proved its membership"));
    };
    const onAbort = (): void => {
      forget();
      reject(signal?.reason);
    };
    const forget = (): void => {
      tls.removeListener("readable", onReadable);
      tls.removeListener("end", onGone);
      tls.removeListener("close", onGone);
      signal?.removeEventListener("abort", onAbort);
    };
    tls.on("readable", onReadable);
    tls.on("end", onGone);
    tls.on("close", onGone);
    signal?.addEventListener("abort", onAbort);
    if (signal?.aborted) onAbort();
    else if (tls.destroyed || tls.readableEnded) onGone();
  });
}
