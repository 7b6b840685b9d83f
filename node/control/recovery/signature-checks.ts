/**
 * Checks the signatures of certificates (signed records of a VM's moves) that other hosts show. After that,
 * `protocol/custody.ts` judges the whole chain of them. A chain has up to 2048 signatures, which take some tenths of a
 * second. So they are checked on Node's thread pool, each only once, and with a limit per host.
 */

import type { CustodyCrypto, SignedCertificate } from "../../../protocol/custody.ts";
import { encodeCertificate, hex } from "../../../protocol/custody.ts";
import type { Log } from "../../system/log.ts";
import { sha256, verifyAside } from "../../transport/signing.ts";
import { Allowance } from "../peers/allowance.ts";
import { OffenceLog } from "../peers/offence-log.ts";

/**
 * Per-host rate limit for signature checks. The burst covers four chains of maximum length, and the steady rate uses at
 * most 2 % of a core.
 */
const SIGNATURES = { burst: 8192, perSecond: 200 };

type Signature = { host: string; octets: Uint8Array; digits: string };
/** The signatures that were found valid. The key names the signer and the signature; the value is the signed data. */
type Right = Map<string, Uint8Array>;

export class SignatureChecks {
  readonly #offences: OffenceLog;
  readonly #allowance: Allowance;

  constructor(log: Log, now?: () => number) {
    this.#offences = new OffenceLog(log, "custody");
    this.#allowance = new Allowance(SIGNATURES, now);
  }

  /**
   * Checks the certificates that `peer` shows. Those in `known` were checked before they were stored, and are not
   * checked again. Rejects when the peer has shown too many lately; it may try again later.
   */
  async cryptoFor(
    shown: readonly SignedCertificate[],
    { peer, known }: { peer: string; known: readonly SignedCertificate[] },
  ): Promise<CustodyCrypto> {
    const right: Right = new Map(
      signaturesOf(known).map((signature) => [keyOf(signature), signature.octets]),
    );
    const fresh = signaturesOf(shown).filter((signature) => !isIn(right, signature));
    if (!this.#allowance.take(peer, fresh.length)) {
      this.#offences.note(peer, "flood", { signatures: fresh.length });
      throw new Error("the other host has sent too many ownership certificates in a short time");
    }
    return checked(fresh, right);
  }
}

/** Checks every signature of the chain, without using earlier results. */
export function cryptoFor(chain: readonly SignedCertificate[]): Promise<CustodyCrypto> {
  return checked(signaturesOf(chain), new Map());
}

async function checked(signatures: readonly Signature[], right: Right): Promise<CustodyCrypto> {
  // Check one signature after the other, to leave threads of Node's pool free for other work.
  for (const signature of signatures) {
    const { host, octets, digits } = signature;
    if (await verifyAside(host, octets, Buffer.from(digits, "hex"))) right.set(keyOf(signature), octets);
  }
  return {
    hash: sha256,
    verify: (host, octets, signature) => isIn(right, { host, octets, digits: hex(signature) }),
  };
}

function signaturesOf(chain: readonly SignedCertificate[]): Signature[] {
  return chain.flatMap(({ certificate, fromSignature, toSignature }) => {
    const octets = encodeCertificate(certificate);
    const { from, to } = certificate;
    return [
      ...(fromSignature === undefined ? [] : [{ host: from, octets, digits: fromSignature }]),
      ...(toSignature === undefined ? [] : [{ host: to, octets, digits: toSignature }]),
    ];
  });
}

function keyOf({ host, digits }: Omit<Signature, "octets">): string {
  return `${host} ${digits}`;
}

function isIn(right: Right, signature: Signature): boolean {
  const octets = right.get(keyOf(signature));
  return octets !== undefined && Buffer.compare(octets, signature.octets) === 0;
}
