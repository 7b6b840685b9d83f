/**
 * This host's identity: an Ed25519 key in a file that only its owner may read. The public key is the host's id,
 * by which all other hosts know it. So an existing file is never replaced, not even a damaged one.
 *
 *   sojourn-host-key-v1 <the private key as libp2p's protobuf, base64>
 */

import { createPrivateKey, createPublicKey, randomUUID } from "node:crypto";
import { link, mkdir, open, unlink } from "node:fs/promises";
import { dirname } from "node:path";
import { generateKeyPair, privateKeyFromProtobuf, privateKeyToProtobuf } from "@libp2p/crypto/keys";
import type { Ed25519PrivateKey } from "@libp2p/interface";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { messageOf } from "../../protocol/errors.ts";
import { unlessMissing } from "../../storage/files/missing.ts";
import { NodeError } from "../errors/errors.ts";

export type Identity = {
  readonly privateKey: Ed25519PrivateKey;
  /** The libp2p peer id as text: the `HostId` of every record and message. */
  readonly hostId: string;
};

const FORMAT = "sojourn-host-key-v1";
const OTHERS = 0o077;
/** What comes before the secret of an Ed25519 key in PKCS #8. */
const PKCS8_HEAD = Buffer.from("302e020100300506032b657004220420", "hex");
const SECRET_BYTES = 32;

/** Returns the key in `file`, and creates one if there is no such file. Throws HOST_KEY_EXPOSED, HOST_KEY_CORRUPT. */
export async function loadOrCreateIdentity(file: string): Promise<Identity> {
  const existing = await loadIdentity(file);
  if (existing !== undefined) return existing;
  await writeKey(file, await generateKeyPair("Ed25519"));
  // Read the file again. If two processes created a key at the same time, only one key was written, and both must use
  // that one.
  const created = await loadIdentity(file);
  if (created === undefined) throw new NodeError("HOST_KEY_CORRUPT", { file, reason: "it vanished" });
  return created;
}

/**
 * Reads the key in `file`; undefined when there is no such file. Throws HOST_KEY_EXPOSED, HOST_KEY_CORRUPT.
 */
export async function loadIdentity(file: string): Promise<Identity | undefined> {
  const unreadable = (cause: unknown): never => {
    throw new NodeError("HOST_KEY_CORRUPT", { file, reason: messageOf(cause) }, { cause });
  };
  const handle = await open(file, "r").catch(unlessMissing).catch(unreadable);
  if (handle === undefined) return undefined;
  try {
    const { mode } = await handle.stat();
    if ((mode & OTHERS) !== 0) {
      throw new NodeError("HOST_KEY_EXPOSED", { file, mode: (mode & 0o777).toString(8).padStart(4, "0") });
    }
    const privateKey = parseKey(file, await handle.readFile("utf8").catch(unreadable));
    return { privateKey, hostId: peerIdFromPrivateKey(privateKey).toString() };
  } finally {
    await handle.close();
  }
}

function parseKey(file: string, text: string): Ed25519PrivateKey {
  const match = new RegExp(`^${FORMAT} ([A-Za-z0-9+/]+=*)\\n$`).exec(text);
  if (match === null)
    throw new NodeError("HOST_KEY_CORRUPT", { file, reason: `it does not begin with "${FORMAT} …"` });
  try {
    const key = privateKeyFromProtobuf(Buffer.from(match[1]!, "base64"));
    if (key.type !== "Ed25519") throw new Error(`the key's type is ${key.type}`);
    // A changed bit in the public half would give this host another id, and one in the secret half wrong signatures.
    if (!hasMatchingHalves(key)) throw new Error("its secret and its public half do not match");
    // The decoders ignore some bits.
    if (text !== textOf(key)) throw new Error("its encoding is damaged");
    return key;
  } catch (error) {
    const reason = messageOf(error);
    throw new NodeError("HOST_KEY_CORRUPT", { file, reason }, { cause: error });
  }
}

function hasMatchingHalves({ raw, publicKey }: Ed25519PrivateKey): boolean {
  const secret = Buffer.concat([PKCS8_HEAD, raw.subarray(0, SECRET_BYTES)]);
  const derived = createPublicKey(createPrivateKey({ key: secret, format: "der", type: "pkcs8" }));
  return derived.export({ format: "jwk" }).x === Buffer.from(publicKey.raw).toString("base64url");
}

function textOf(key: Ed25519PrivateKey): string {
  return `${FORMAT} ${Buffer.from(privateKeyToProtobuf(key)).toString("base64")}\n`;
}

/**
 * Writes the key, which is safely on the disk when this resolves. Never replaces an existing key, not even
 * one that another process has just written.
 */
async function writeKey(file: string, key: Ed25519PrivateKey): Promise<void> {
  const folder = dirname(file);
  await mkdir(folder, { recursive: true, mode: 0o700 });
  const temporary = `${file}.${randomUUID()}.tmp`;
  const handle = await open(temporary, "wx", 0o600);
  try {
    try {
      await handle.writeFile(textOf(key));
      await handle.sync();
    } finally {
      await handle.close();
    }
    // Use a hard link, not a rename: a link cannot replace an existing key.
    await link(temporary, file).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== "EEXIST") throw error;
    });
  } finally {
    await unlink(temporary);
  }
  const folderHandle = await open(folder, "r");
  try {
    await folderHandle.sync();
  } finally {
    await folderHandle.close();
  }
}
