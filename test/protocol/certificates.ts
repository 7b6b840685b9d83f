/**
 * Makes certificates for tests of the chain of custody (the signed record of a domain's moves). They are signed with
 * real keys of the hosts A, B, C and M.
 */

import { createHash, generateKeyPairSync, type KeyObject, sign, verify } from "node:crypto";
import {
  type Certificate,
  type CustodyCrypto,
  certificateId,
  encodeCertificate,
  hex,
} from "../../protocol/custody.ts";

const keys = new Map<string, { publicKey: KeyObject; privateKey: KeyObject }>(
  ["A", "B", "C", "M"].map((host) => [host, generateKeyPairSync("ed25519")]),
);

export const crypto: CustodyCrypto = {
  hash: (bytes) => createHash("sha256").update(bytes).digest(),
  verify: (host, bytes, signature) => verify(null, bytes, keys.get(host)!.publicKey, signature),
};

export function signatureOf(host: string, certificate: Certificate): string {
  return hex(sign(null, encodeCertificate(certificate), keys.get(host)!.privateKey));
}

/** Returns the certificate that follows `before`. It is for a handover to B, unless `facts` says something else. */
export function next(before: Certificate | undefined, facts: Partial<Certificate>): Certificate {
  return {
    kind: "handover",
    domain: "d",
    generation: (before?.generation ?? 1) + 1,
    from: before?.to ?? "A",
    to: "B",
    previous: before === undefined ? "none" : certificateId(before, crypto),
    digest: "unknown",
    timeMs: 1,
    word: "",
    ...facts,
  };
}
