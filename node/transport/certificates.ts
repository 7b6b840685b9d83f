/**
 * Makes, signs and checks the certificates of a VM's signed ownership history. Each records that the VM moved from one
 * host to another.
 */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import {
  bitmapsDigest,
  type Certificate,
  type CustodyCrypto,
  certificateId,
  encodeCertificate,
  hex,
  type SignedCertificate,
} from "../../protocol/custody.ts";
import type { HostSigner } from "./host-signer.ts";
import { sha256, verifyByHost } from "./signing.ts";

export const custodyCrypto: CustodyCrypto = { hash: sha256, verify: verifyByHost };

export type NextCertificate = Omit<Certificate, "previous" | "digest"> & {
  /**
   * The newest certificate (signed record of a move) of this VM that this host knows. The next certificate contains its
   * hash, so the certificates form a chain.
   */
  before: SignedCertificate | undefined;
  written: readonly BlockBitmap[] | undefined;
};

/**
 * Makes the certificate of a VM's next move, and signs it with this host's key. This host must be one of the two hosts
 * that the certificate names.
 */
export function certify(
  { before, written, ...facts }: NextCertificate,
  { self, sign }: { self: string; sign: HostSigner },
): SignedCertificate {
  const certificate: Certificate = {
    ...facts,
    previous: before === undefined ? "none" : certificateId(before.certificate, custodyCrypto),
    digest: written === undefined ? "unknown" : bitmapsDigest(written, custodyCrypto),
  };
  return countersigned({ certificate }, { self, sign });
}

/** Returns the certificate with this host's signature added, if the certificate names this host. */
export function countersigned(
  signed: SignedCertificate,
  { self, sign }: { self: string; sign: HostSigner },
): SignedCertificate {
  const { certificate } = signed;
  const signature = hex(sign(encodeCertificate(certificate)));
  return {
    ...signed,
    ...(certificate.from === self ? { fromSignature: signature } : {}),
    ...(certificate.to === self ? { toSignature: signature } : {}),
  };
}
