/** Checks the signatures of hosts. A host's id is its Ed25519 public key as text, so any host can check them. */

import { createHash, createPublicKey, type KeyObject, verify } from "node:crypto";
import type { Ed25519PrivateKey } from "@libp2p/interface";
import { peerIdFromString } from "@libp2p/peer-id";
import {
  encodeBody,
  joinSigned,
  type SignedStatement,
  type Statement,
  type StatementCrypto,
} from "../../protocol/members/statement.ts";

/**
 * Maximum number of public keys that are kept in memory, enough for a cluster's hosts and some strangers. They are kept
 * because making a key from its text costs more than one check with it.
 */
const KEYS_MAX = 8192;
const keys = new Map<string, KeyObject>();

export const statementCrypto: StatementCrypto = { hash: sha256, verify: verifyByHost };

export function sha256(bytes: Uint8Array): Buffer {
  return createHash("sha256").update(bytes).digest();
}

/** Whether `host` signed `bytes`. Also false if `host` is not a canonical Ed25519 peer id. */
export function verifyByHost(host: string, bytes: Uint8Array, signature: Uint8Array): boolean {
  const key = keyOf(host);
  return key !== undefined && verify(null, bytes, key, signature);
}

export async function signStatement(
  privateKey: Ed25519PrivateKey,
  statement: Statement,
): Promise<SignedStatement> {
  const body = encodeBody(statement);
  return joinSigned(body, await privateKey.sign(body), statementCrypto);
}

/**
 * Like `verifyByHost`, but computes on Node's thread pool: thousands of checks in a row would block the event loop.
 */
export function verifyAside(host: string, bytes: Uint8Array, signature: Uint8Array): Promise<boolean> {
  const key = keyOf(host);
  if (key === undefined) return Promise.resolve(false);
  return new Promise((resolve) => {
    verify(null, bytes, key, signature, (error, isValid) => resolve(error === null && isValid));
  });
}

function keyOf(host: string): KeyObject | undefined {
  const known = keys.get(host);
  if (known !== undefined) return known;
  try {
    const peer = peerIdFromString(host);
    if (peer.type !== "Ed25519" || peer.toString() !== host) return undefined;
    const x = Buffer.from(peer.publicKey.raw).toString("base64url");
    const key = createPublicKey({ key: { kty: "OKP", crv: "Ed25519", x }, format: "jwk" });
    if (keys.size >= KEYS_MAX) keys.delete(keys.keys().next().value!);
    keys.set(host, key);
    return key;
  } catch {
    return undefined;
  }
}
