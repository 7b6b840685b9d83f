/**
 * An operator's private key in a file (PKCS #8 as PEM, as `openssl genpkey -algorithm ed25519` writes it), and signing
 * with it. Only commands use this: no daemon ever sees the key.
 */

import { createPrivateKey, createPublicKey, generateKeyPairSync, type KeyObject, sign } from "node:crypto";
import { writeFileSync } from "node:fs";
import { publicKeyFromRaw } from "@libp2p/crypto/keys";
import { peerIdFromPublicKey } from "@libp2p/peer-id";
import { messageOf } from "../../../protocol/errors.ts";
import {
  encodeOperatorBody,
  OPERATOR_HOSTS_MAX,
  type OperatorStatement,
} from "../../../protocol/members/operator.ts";
import { NodeError } from "../../errors/errors.ts";
import { readHandedText } from "../../system/handed-text.ts";

/**
 * Creates the key file; `file` must not exist yet. With an empty passphrase the key is not encrypted, so whoever has
 * the file can use the key.
 */
export function createOperatorKey(file: string, passphrase: string): void {
  const { privateKey } = generateKeyPairSync("ed25519");
  const encryption = passphrase === "" ? {} : { cipher: "aes-256-cbc", passphrase };
  const pem = privateKey.export({ type: "pkcs8", format: "pem", ...encryption });
  writeFileSync(file, pem, { flag: "wx", mode: 0o600, flush: true });
}

/** Whether the key in the file needs a passphrase. Throws OPERATOR_KEY_UNUSABLE. */
export function isEncrypted(file: string): boolean {
  return readPem(file).includes("ENCRYPTED PRIVATE KEY");
}

export class OperatorKey {
  /** The public key, written like a host's id. */
  readonly id: string;
  readonly #key: KeyObject;

  /** Reads the key in `file`. Throws OPERATOR_KEY_UNUSABLE. */
  constructor(file: string, passphrase: string) {
    const pem = readPem(file);
    try {
      this.#key = createPrivateKey({ key: pem, passphrase });
    } catch (cause) {
      const reason = isEncrypted(file) ? "the passphrase is wrong" : "it is not a private key in PEM form";
      throw new NodeError("OPERATOR_KEY_UNUSABLE", { file, reason }, { cause });
    }
    if (this.#key.asymmetricKeyType !== "ed25519") {
      throw new NodeError("OPERATOR_KEY_UNUSABLE", { file, reason: "the file is not an Ed25519 key" });
    }
    const { x } = createPublicKey(this.#key).export({ format: "jwk" });
    this.id = peerIdFromPublicKey(publicKeyFromRaw(Buffer.from(x!, "base64url"))).toString();
  }

  /** Signs that these hosts are allowed, or that they are revoked. Returns the statements in base64. */
  sign(kind: OperatorStatement["kind"], cluster: string, hosts: readonly string[]): string[] {
    const all = [...new Set(hosts)].sort();
    const count = Math.ceil(all.length / OPERATOR_HOSTS_MAX);
    return Array.from({ length: count }, (_, index) => {
      const some = all.slice(index * OPERATOR_HOSTS_MAX, (index + 1) * OPERATOR_HOSTS_MAX);
      const body = encodeOperatorBody({ kind, cluster, key: this.id, hosts: some });
      return Buffer.concat([body, sign(null, body, this.#key)]).toString("base64");
    });
  }
}

function readPem(file: string): string {
  try {
    return readHandedText(file);
  } catch (cause) {
    throw new NodeError("OPERATOR_KEY_UNUSABLE", { file, reason: messageOf(cause) }, { cause });
  }
}
