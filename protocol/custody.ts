/**
 * The signed ownership history of a VM ("custody" in names): a chain with one certificate for each generation after the
 * first, that is, for each time that the VM got a new owner. A certificate says which host gave the VM to which,
 * contains the hash of the previous certificate, and is signed by both hosts. Anyone who has the chain can check it
 * (OWNERSHIP.md §15.5).
 *
 *    certificate body = name LABEL, u8 kind, name domain, varint generation, name from, name to,
 *                       name previous, name digest, varint timeMs, text word
 *
 * There are three kinds of certificate:
 *
 * - `handover`: a migration gave the VM to another host. The source signs before it sends the message `handover`;
 *   the destination signs when it can.
 * - `taken back`: the source took back a VM that the destination never ran. The certificate is written as if the
 *   destination had handed the VM over.
 * - `adopted`: an operator made a host the owner without the previous owner. Only the new owner signs.
 *
 * The hash of a certificate covers only its body, which has exactly one encoding. So a signature can be added later.
 * The oldest certificates of a chain may have been dropped; the oldest one left still contains the hash of the one
 * before it.
 */

import type { BlockBitmap } from "./block-bitmap.ts";
import { unhex } from "./bytes.ts";
import type { DomainId, HostId } from "./messages.ts";
import type { Generation } from "./units.ts";
import { FieldWriter } from "./wire/fields.ts";

export type CertificateKind = "handover" | "taken back" | "adopted";

export type Certificate = {
  readonly kind: CertificateKind;
  readonly domain: DomainId;
  /** The generation (the VM's time on one host) that begins with this certificate. */
  readonly generation: Generation;
  readonly from: HostId;
  readonly to: HostId;
  /** The `certificateId` of the previous certificate; "none" if the signer knew of none. */
  readonly previous: string;
  /** `bitmapsDigest` of the blocks written in the generation that ends here, or "unknown". */
  readonly digest: string;
  readonly timeMs: number;
  /** For an adoption: the reason and the name of the operator who ordered it, or the votes of an election. */
  readonly word: string;
};

/**
 * A certificate, which proves one handover of a VM, with the signatures of both hosts in hexadecimal digits. A missing
 * signature may be added later.
 */
export type SignedCertificate = {
  readonly certificate: Certificate;
  readonly fromSignature?: string;
  readonly toSignature?: string;
};

export type CustodyCrypto = {
  /** Returns the SHA-256 hash of `bytes`. */
  hash(bytes: Uint8Array): Uint8Array;
  /** Whether `host` signed `bytes`. Also false if `host` is not a valid host id. */
  verify(host: HostId, bytes: Uint8Array, signature: Uint8Array): boolean;
};

export type ChainFindings = {
  /** Errors in the chain, as texts; empty if it is valid. */
  readonly problems: readonly string[];
  /** The generations whose certificate still lacks the signature of one of its two hosts. */
  readonly incomplete: readonly Generation[];
  /**
   * Generations whose certificate does not name the previous certificate. So nothing proves that they follow the
   * generation before.
   */
  readonly gaps: readonly Generation[];
  /**
   * Generations that no longer count, because an adoption (an operator made a host the owner) continued the VM from an
   * earlier generation.
   */
  readonly cutOff: readonly Generation[];
};

/**
 * At most this many certificates are kept per VM; older ones are dropped. The hashes in the newer ones can still verify
 * a dropped certificate that another host shows.
 */
export const CERTIFICATES_MAX = 1024;

const LABEL = "sojourn custody 1";
const NAME_LENGTH_MAX = 256;
const KIND = { handover: 1, "taken back": 2, adopted: 3 } as const satisfies Record<CertificateKind, number>;
const SIGNATURE_DIGITS = 128;
const HEX_BYTES = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

/** Encodes a certificate, which proves one handover of a VM, as the bytes that the hosts sign. */
export function encodeCertificate(certificate: Certificate): Uint8Array {
  const { kind, domain, generation, from, to, previous, digest, timeMs, word } = certificate;
  const writer = new FieldWriter();
  writer.name(LABEL, LABEL.length);
  writer.member(kind, KIND);
  writer.name(domain, NAME_LENGTH_MAX);
  writer.integer(generation);
  writer.name(from, NAME_LENGTH_MAX);
  writer.name(to, NAME_LENGTH_MAX);
  writer.name(previous, NAME_LENGTH_MAX);
  writer.name(digest, NAME_LENGTH_MAX);
  writer.integer(timeMs);
  writer.text(word);
  return writer.finish();
}

/** Returns the certificate's id: its SHA-256 hash without the signatures, as 64 hex digits. */
export function certificateId(certificate: Certificate, crypto: Pick<CustodyCrypto, "hash">): string {
  return idOf(encodeCertificate(certificate), crypto);
}

function idOf(bytes: Uint8Array, { hash }: Pick<CustodyCrypto, "hash">): string {
  return hex(hash(bytes));
}

/**
 * Returns a digest of which blocks were written in one generation. `written` has one set of blocks for each disk, in
 * order.
 */
export function bitmapsDigest(
  written: readonly BlockBitmap[],
  { hash }: Pick<CustodyCrypto, "hash">,
): string {
  const writer = new FieldWriter();
  writer.bitmaps(written);
  return hex(hash(writer.finish()));
}

/** Merges the signatures of two copies of one certificate. Undefined if the certificates differ. */
export function joined(
  one: SignedCertificate,
  other: SignedCertificate,
  crypto: Pick<CustodyCrypto, "hash">,
): SignedCertificate | undefined {
  if (certificateId(one.certificate, crypto) !== certificateId(other.certificate, crypto)) return undefined;
  const { fromSignature = other.fromSignature, toSignature = other.toSignature } = one;
  // If `other` adds no signature, return `one` itself and not a copy. The caller then knows that there is nothing new
  // to store.
  if (fromSignature === one.fromSignature && toSignature === one.toSignature) return one;
  return { ...other, ...one };
}

/**
 * The certificates of a chain that come before the one being checked, and their ids. An id is a hash. A peer may send
 * a very long chain, so each hash is computed only once.
 */
type Earlier = {
  readonly certificates: Certificate[];
  /** For each certificate's id, the certificate's index in `certificates`. */
  readonly indices: Map<string, number>;
  /**
   * Indices in `certificates` of those that still count. If an adoption (an operator made a host the owner) continues
   * from an older certificate, the certificates in between no longer count.
   */
  readonly standing: number[];
};

/**
 * Checks a VM's ownership history: its certificates, one for each handover, the oldest first. No list of keys is
 * needed, because a host's id is its public key.
 */
export function verifyChain(chain: readonly SignedCertificate[], crypto: CustodyCrypto): ChainFindings {
  const problems: string[] = [];
  const incomplete: Generation[] = [];
  const gaps: Generation[] = [];
  const cutOff: Generation[] = [];
  const before: Earlier = { certificates: [], indices: new Map(), standing: [] };
  for (const [index, signed] of chain.entries()) {
    const { certificate } = signed;
    const bytes = encodeCertificate(certificate);
    if (index > 0) {
      const link = linkOf(before, certificate);
      problems.push(...link.problems);
      if (link.isGap) gaps.push(certificate.generation);
      cutOff.push(...link.cutOff);
    }
    before.certificates.push(certificate);
    before.indices.set(idOf(bytes, crypto), index);
    before.standing.push(index);
    const found = signatureProblems(signed, bytes, crypto);
    problems.push(...found.problems);
    if (found.isIncomplete) incomplete.push(certificate.generation);
  }
  return { problems, incomplete, gaps, cutOff };
}

/**
 * Checks the signatures of a certificate. For a handover, at least the host that gave the VM away must have signed. If
 * a host took the VM back or adopted it, that host must have signed.
 */
function signatureProblems(
  { certificate, fromSignature, toSignature }: SignedCertificate,
  bytes: Uint8Array,
  crypto: CustodyCrypto,
): { problems: string[]; isIncomplete: boolean } {
  const { generation, from, to, kind } = certificate;
  const required = kind === "handover" ? "from" : "to";
  const problems: string[] = [];
  let isIncomplete = false;
  const ends = [
    { end: "from", host: from, signature: fromSignature },
    { end: "to", host: to, signature: toSignature },
  ] as const;
  for (const { end, host, signature } of ends) {
    if (signature === undefined) {
      if (end === required) problems.push(`generation ${generation}: ${host} has not signed it`);
      else if (kind !== "adopted") isIncomplete = true;
    } else if (!isSignature(signature) || !crypto.verify(host, bytes, unhex(signature))) {
      problems.push(`generation ${generation}: the signature is not ${host}'s`);
    }
  }
  return { problems, isIncomplete };
}

/**
 * Checks whether certificate `after` correctly continues the chain of the earlier certificates. There must be at
 * least one earlier certificate.
 */
function linkOf(
  { certificates, indices, standing }: Earlier,
  after: Certificate,
): { problems: string[]; isGap: boolean; cutOff: Generation[] } {
  const at = `generation ${after.generation}`;
  const problems: string[] = [];
  const latest = certificates.at(-1)!;
  const isAdopted = after.kind === "adopted";
  if (after.domain !== latest.domain) problems.push(`${at}: it is about another VM`);
  const isNext = after.generation === latest.generation + 1;
  if (after.generation <= latest.generation || (!isNext && !isAdopted && after.previous !== "none")) {
    problems.push(`${at}: it is out of order, after generation ${latest.generation}`);
  }
  if (after.previous === "none") return { problems, isGap: true, cutOff: [] };
  const follows = indices.get(after.previous) ?? -1;
  // A certificate must follow the latest one, unless it is an adoption (an operator made a host the owner). An
  // adoption follows the last certificate that the new owner knows, and the operator has decided that later ones no
  // longer count.
  if (follows < 0 || (follows < certificates.length - 1 && !isAdopted)) {
    problems.push(`${at}: it does not follow generation ${latest.generation}`);
    return { problems, isGap: false, cutOff: [] };
  }
  if (!isAdopted && after.from !== latest.to)
    problems.push(`${at}: ${after.from} gave the VM away, but ${latest.to} had it`);
  const cutOff = standing.splice(standing.findLastIndex((index) => index <= follows) + 1);
  return { problems, isGap: false, cutOff: cutOff.map((index) => certificates[index]!.generation) };
}

/**
 * Merges this host's copy of a VM's ownership history with another host's copy. The result has all certificates of both
 * copies, with all signatures. If `problems` is not empty, the other copy is wrong, and nothing of it may be used.
 */
export function merged(
  known: readonly SignedCertificate[],
  offered: readonly SignedCertificate[],
  { domain, crypto }: { domain: DomainId; crypto: CustodyCrypto },
): { chain: readonly SignedCertificate[]; problems: readonly string[] } {
  const all = new Map(known.map((signed) => [signed.certificate.generation, signed]));
  const problems: string[] = [];
  for (const signed of offered) {
    const { generation } = signed.certificate;
    if (signed.certificate.domain !== domain)
      problems.push(`generation ${generation}: it is about another VM`);
    const own = all.get(generation);
    const both = own === undefined ? signed : joined(own, signed, crypto);
    if (both === undefined) problems.push(`generation ${generation}: there are two certificates of it`);
    else all.set(generation, both);
  }
  const chain = [...all.values()].sort((a, b) => a.certificate.generation - b.certificate.generation);
  return { chain, problems: [...problems, ...verifyChain(chain, crypto).problems] };
}

/**
 * Whether the signature of `host` is still missing from the certificate. If a VM was handed over or taken back, both
 * hosts sign. If an operator made a host the owner (an adoption), only that host signs.
 */
export function isUnsignedBy(
  { certificate, fromSignature, toSignature }: SignedCertificate,
  host: HostId,
): boolean {
  const { from, to, kind } = certificate;
  if (to === host && toSignature === undefined) return true;
  return kind !== "adopted" && from === host && fromSignature === undefined;
}

function isSignature(text: string): boolean {
  return text.length === SIGNATURE_DIGITS && /^[0-9a-f]+$/.test(text);
}

/**
 * Converts bytes to hexadecimal digits. Uses a table, because a chain has thousands of hashes and signatures to
 * convert.
 */
export function hex(bytes: Uint8Array): string {
  let digits = "";
  for (const byte of bytes) digits += HEX_BYTES[byte]!;
  return digits;
}
