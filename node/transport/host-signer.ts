/** Signs with this host's key, synchronously: gossip signs small data, and its state machine must not wait. */

import { createPrivateKey, type KeyObject, sign } from "node:crypto";
import type { Ed25519PrivateKey } from "@libp2p/interface";

export type HostSigner = (bytes: Uint8Array) => Uint8Array;

/**
 * Returns a function that signs with the host's key. It puts `purpose` before the signed bytes, so that a signature for
 * one purpose is not valid for another. Leave `purpose` out only if the bytes themselves begin with such a label.
 */
export function hostSigner(privateKey: Ed25519PrivateKey, purpose?: string): HostSigner {
  const key = keyObjectOf(privateKey);
  const prefix = purpose === undefined ? Buffer.alloc(0) : prefixOf(purpose);
  return (bytes) => new Uint8Array(sign(null, Buffer.concat([prefix, bytes]), key));
}

export type HostVerifier = (host: string, bytes: Uint8Array, signature: Uint8Array) => boolean;

/** Checks the signatures that `hostSigner` makes with the same `purpose`. */
export function hostVerifier(verify: HostVerifier, purpose: string): HostVerifier {
  const prefix = prefixOf(purpose);
  return (host, bytes, signature) => verify(host, Buffer.concat([prefix, bytes]), signature);
}

function prefixOf(purpose: string): Buffer {
  return Buffer.from(`${purpose}\0`);
}

/** The raw key is 32 bytes of seed, followed by 32 bytes of public key. */
function keyObjectOf({ raw }: Ed25519PrivateKey): KeyObject {
  const [d, x] = [raw.subarray(0, 32), raw.subarray(32)].map((part) =>
    Buffer.from(part).toString("base64url"),
  );
  return createPrivateKey({ key: { kty: "OKP", crv: "Ed25519", d: d!, x: x! }, format: "jwk" });
}
