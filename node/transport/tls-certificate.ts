/**
 * Makes and checks the certificates of libp2p's TLS. Such a certificate is self-signed, and has an extension in which the
 * host's key signs the certificate's key. libp2p's own code for this takes 0.3 s of CPU time to load.
 *
 * OpenSSL parses a peer's certificate, and supplies its key. This file reads only the extensions. The host's proves
 * nothing unless it has a signature of that key.
 */

import { generateKeyPairSync, type KeyObject, randomBytes, sign, X509Certificate } from "node:crypto";
import { publicKeyFromProtobuf, publicKeyToProtobuf } from "@libp2p/crypto/keys";
import { InvalidCryptoExchangeError, type PeerId, type PrivateKey } from "@libp2p/interface";
import { peerIdFromPublicKey } from "@libp2p/peer-id";
import type { Credentials } from "./tls-handshake.ts";

/** Tags of DER, the encoding of certificates. */
const TAG = {
  boolean: 0x01,
  integer: 0x02,
  bits: 0x03,
  octets: 0x04,
  oid: 0x06,
  utcTime: 0x17,
  time: 0x18,
  sequence: 0x30,
  version: 0xa0,
  extensions: 0xa3,
} as const;
/** A first byte of a length from this value on gives the number of bytes that follow with the length. */
const LONG_LENGTH = 0x80;
/** 1.3.6.1.4.1.53594.1.1 */
const HOST_KEY_OID = Buffer.from("2b0601040183a25a0101", "hex");
/** The extensions that may be critical. Basic constraints (2.5.29.19) limit only chains, and those are refused. */
const KNOWN_OIDS = [HOST_KEY_OID, Buffer.from("551d13", "hex")];
/** 1.2.840.10045.4.3.2 */
const ECDSA_SHA256_OID = Buffer.from("2a8648ce3d040302", "hex");
const X509_V3 = 2;
const SIGNED_PREFIX = Buffer.from("libp2p-tls-handshake:");
/**
 * From 1970 on, so that a host with a wrong clock accepts the certificate. The dates protect nothing anyway: the holder
 * of the certificate's key can write new dates into it.
 */
const VALID = { from: Buffer.from("700101000000Z"), to: Buffer.from("21700101000000Z") } as const;

export async function makeCredentials(hostKey: PrivateKey): Promise<Credentials> {
  const { publicKey, privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
  const proof = sequence(
    element(TAG.octets, publicKeyToProtobuf(hostKey.publicKey)),
    element(TAG.octets, await hostKey.sign(signedBytesOf(publicKey))),
  );
  const isCritical = element(TAG.boolean, Buffer.of(0xff));
  const extension = sequence(element(TAG.oid, HOST_KEY_OID), isCritical, element(TAG.octets, proof));
  const algorithm = sequence(element(TAG.oid, ECDSA_SHA256_OID));
  const serialNumber = element(TAG.integer, Buffer.of(1), randomBytes(8));
  const noName = sequence();
  const body = sequence(
    element(TAG.version, element(TAG.integer, Buffer.of(X509_V3))),
    serialNumber,
    algorithm,
    noName,
    sequence(element(TAG.utcTime, VALID.from), element(TAG.time, VALID.to)),
    noName,
    publicKey.export({ type: "spki", format: "der" }),
    element(TAG.extensions, sequence(extension)),
  );
  const signature = element(TAG.bits, Buffer.of(0), sign("sha256", body, privateKey));
  return {
    cert: new X509Certificate(sequence(body, algorithm, signature)).toString(),
    key: privateKey.export({ type: "pkcs8", format: "pem" }).toString(),
  };
}

/** Returns the host that has signed the certificate's key. Rejects if the certificate proves no host's identity. */
export async function hostOfCertificate(certificate: X509Certificate): Promise<PeerId> {
  const { publicKey, validFromDate, validToDate, issuer, subject, raw } = certificate;
  const nowMs = Date.now();
  const isCurrent = validFromDate.getTime() <= nowMs && nowMs <= validToDate.getTime();
  if (!isCurrent) throw refused("has expired, or is not valid yet");
  if (issuer !== subject || !certificate.verify(publicKey)) throw refused("is not self-signed");
  const extensions = extensionsOf(raw);
  const [proof] = elementsIn(extensions.find(({ oid }) => oid.equals(HOST_KEY_OID))?.value);
  const [key, signature] = elementsIn(proof?.contents);
  if (key === undefined || signature === undefined) throw refused("names no host");
  if (extensions.some(({ oid, isCritical }) => isCritical && !KNOWN_OIDS.some((known) => known.equals(oid))))
    throw refused("has an unknown critical extension");
  const hostKey = publicKeyFromProtobuf(Uint8Array.from(key.contents));
  if (!(await hostKey.verify(signedBytesOf(publicKey), signature.contents)))
    throw refused("was not signed by the host that it names");
  return peerIdFromPublicKey(hostKey);
}

function signedBytesOf(certificateKey: KeyObject): Buffer {
  return Buffer.concat([SIGNED_PREFIX, certificateKey.export({ type: "spki", format: "der" })]);
}

function refused(reason: string): Error {
  return new InvalidCryptoExchangeError(`the peer's certificate ${reason}`);
}

type Element = { tag: number; contents: Buffer };

function extensionsOf(der: Buffer): { oid: Buffer; isCritical: boolean; value: Buffer }[] {
  const [certificate] = elementsIn(der);
  const [body] = elementsIn(certificate?.contents);
  const [list] = elementsIn(elementsIn(body?.contents).find(({ tag }) => tag === TAG.extensions)?.contents);
  return elementsIn(list?.contents).map(({ contents }) => {
    const [oid, ...rest] = elementsIn(contents);
    const value = rest.pop();
    if (oid === undefined || value === undefined) throw refused("is malformed");
    const isCritical = rest.some((flag) => flag.contents.some((byte) => byte !== 0));
    return { oid: oid.contents, isCritical, value: value.contents };
  });
}

function elementsIn(der: Buffer = Buffer.alloc(0)): Element[] {
  const elements: Element[] = [];
  for (let at = 0; at < der.length; ) {
    const first = der[at + 1] ?? 0;
    const start = at + 2 + Math.max(0, first - LONG_LENGTH);
    const length =
      first < LONG_LENGTH ? first : der.subarray(at + 2, start).reduce((sum, byte) => sum * 256 + byte, 0);
    if (first === LONG_LENGTH || start + length > der.length) throw refused("is malformed");
    elements.push({ tag: der[at]!, contents: der.subarray(start, start + length) });
    at = start + length;
  }
  return elements;
}

/** Encodes an element of less than 64 KiB. */
function element(tag: number, ...parts: Uint8Array[]): Buffer {
  const contents = Buffer.concat(parts);
  const { length } = contents;
  const digits = length < 256 ? [length] : [length >> 8, length & 0xff];
  const head = length < LONG_LENGTH ? [tag, length] : [tag, LONG_LENGTH + digits.length, ...digits];
  return Buffer.concat([Buffer.from(head), contents]);
}

function sequence(...parts: Uint8Array[]): Buffer {
  return element(TAG.sequence, ...parts);
}
