import { sign, X509Certificate } from "node:crypto";
import { rootCertificates } from "node:tls";
import { generateKeyPair } from "@libp2p/crypto/keys";
import type { PrivateKey } from "@libp2p/interface";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { generateCertificate, verifyPeerCertificate } from "@libp2p/tls/utils";
import { expect, test } from "vitest";
import { hostOfCertificate, makeCredentials } from "../../../node/transport/tls-certificate.ts";

const key = await generateKeyPair("Ed25519");
const host = String(peerIdFromPrivateKey(key));

async function hostOf(certificate: string | Buffer): Promise<string> {
  return String(await hostOfCertificate(new X509Certificate(certificate)));
}

test("libp2p's code, which earlier releases use, accepts our certificates, and we accept its", async () => {
  for (let round = 0; round < 20; round++) {
    const { raw } = new X509Certificate((await makeCredentials(key)).cert);
    expect(String(await verifyPeerCertificate(new Uint8Array(raw)))).toBe(host);
    expect(await hostOf(raw)).toBe(host);
    expect(await hostOf((await generateCertificate(key)).cert)).toBe(host);
  }
});

test("a certificate is refused if another host than the named one has signed its key", async () => {
  const other = await generateKeyPair("Ed25519");
  const mixed = { publicKey: key.publicKey, sign: (bytes: Uint8Array) => other.sign(bytes) } as PrivateKey;
  await expect(hostOf((await makeCredentials(mixed)).cert)).rejects.toThrow("not signed by the host");
});

test("a host's signature from another certificate proves nothing", async () => {
  let first: ReturnType<PrivateKey["sign"]> | undefined;
  const repeating = {
    publicKey: key.publicKey,
    sign: (bytes: Uint8Array) => (first ??= key.sign(bytes)),
  } as PrivateKey;
  expect(await hostOf((await makeCredentials(repeating)).cert)).toBe(host);
  await expect(hostOf((await makeCredentials(repeating)).cert)).rejects.toThrow("not signed by the host");
});

test("an unknown extension is refused only if it is critical", async () => {
  const der = (tag: number, ...parts: Buffer[]): Buffer => {
    const contents = Buffer.concat(parts);
    return Buffer.concat([Buffer.of(tag, 0x82, contents.length >> 8, contents.length & 0xff), contents]);
  };
  const credentials = await makeCredentials(key);
  const { raw, publicKey } = new X509Certificate(credentials.cert);
  // The certificate and its body each begin with 4 bytes. The extensions follow the key.
  const spki = publicKey.export({ type: "spki", format: "der" });
  const [keyEnd, bodyEnd] = [raw.indexOf(spki) + spki.length, 8 + raw.readUInt16BE(6)];
  const hostWith = (extension: string): Promise<string> => {
    const own = raw.subarray(raw.indexOf(Buffer.from("060a2b0601040183a25a0101", "hex")), bodyEnd);
    const list = der(0x30, der(0x30, own), der(0x30, Buffer.from(extension, "hex")));
    const body = der(0x30, raw.subarray(8, keyEnd), der(0xa3, list));
    const signature = der(0x03, Buffer.of(0), sign("sha256", body, credentials.key));
    return hostOf(der(0x30, body, raw.subarray(bodyEnd, bodyEnd + 12), signature));
  };
  const [oid, critical, value] = ["06032a0304", "0101ff", "04020500"];
  expect(await hostWith(oid + value)).toBe(host);
  await expect(hostWith(oid + critical + value)).rejects.toThrow("unknown critical extension");
});

test("an ordinary self-signed certificate names no host", async () => {
  const current = rootCertificates.findLast((pem) => new X509Certificate(pem).validToDate > new Date());
  await expect(hostOf(current!)).rejects.toThrow("names no host");
});

test("a certificate with any byte changed is refused", async () => {
  const { raw } = new X509Certificate((await makeCredentials(key)).cert);
  for (const [at, byte] of raw.entries())
    await expect(hostOf(Buffer.from(raw.with(at, byte ^ 0x10)))).rejects.toThrow();
});
