/**
 * The text of an invitation (token). It is base64url, so that it survives a shell, a chat and a mail.
 *
 *   token = u8 version · name cluster · name inviter · varint expiry (seconds since 1970)
 *           varint count · name address … · relays · secret[32] · checksum[4], the beginning of the SHA-256 of all before
 *   relays = nothing in version 1; from version 2 on: varint count · name address …
 *
 * Only a token with relays has version 2, and only one of `invite --admin` has version 3.
 *
 * The secret gives the right to join, and is the key of the joining connection. The inviter finds its invitation by
 * the key id, which is derived from the secret. The expiry in the token only informs the joiner: the inviter checks
 * the expiry that it has stored.
 */

import {
  ADDRESS_LENGTH_MAX,
  ADDRESSES_MAX,
  HOST_ID_LENGTH_MAX,
} from "../../../protocol/members/statement.ts";
import { FieldReader, FieldWriter } from "../../../protocol/wire/fields.ts";
import { NodeError } from "../../errors/errors.ts";
import { sha256 } from "../../transport/signing.ts";

export type Token = {
  readonly cluster: string;
  readonly inviter: string;
  readonly expiresAtMs: number;
  /** The inviter's addresses: multiaddrs without its id. */
  readonly addresses: readonly string[];
  /** If the inviter cannot be dialled: the addresses of the relays through which the joiner can reach it. */
  readonly relays?: readonly string[];
  /** The inviter offers that it and the joiner administer each other. */
  readonly isAdmin?: true;
  readonly secret: Uint8Array;
};

const TOKEN_LENGTH_MAX = 4096;

const VERSION = 1;
const VERSION_WITH_RELAYS = 2;
const VERSION_WITH_ADMIN = 3;
const SECRET_SIZE = 32;
const CHECKSUM_SIZE = 4;
const CLUSTER_ID_LENGTH = 64;
const SECONDS_MAX = 2 ** 40;

export function formatToken({
  cluster,
  inviter,
  expiresAtMs,
  addresses,
  relays = [],
  isAdmin,
  secret,
}: Token): string {
  const to = new FieldWriter();
  const plain = relays.length === 0 ? VERSION : VERSION_WITH_RELAYS;
  const version = isAdmin ? VERSION_WITH_ADMIN : plain;
  to.integer(version);
  to.name(cluster, CLUSTER_ID_LENGTH);
  to.name(inviter, HOST_ID_LENGTH_MAX);
  to.integer(Math.ceil(expiresAtMs / 1000));
  for (const list of version === VERSION ? [addresses] : [addresses, relays]) {
    to.integer(list.length);
    for (const address of list) to.name(address, ADDRESS_LENGTH_MAX);
  }
  const body = Buffer.concat([to.finish(), secret]);
  return Buffer.concat([body, sha256(body).subarray(0, CHECKSUM_SIZE)]).toString("base64url");
}

/**
 * Reads the text of an invitation. People copy more than the token: the command before it, a full stop, or the lines
 * that `sojourn invite` prints below it. Throws TOKEN_INVALID.
 */
export function parseToken(text: string): Token {
  const words = wordsOf(text);
  const [body, ...others] = wholeTokens(words);
  if (body === undefined) {
    const hasPart =
      words.join("").length <= TOKEN_LENGTH_MAX && words.some(({ length }) => length >= PART_LENGTH);
    throw invalid(hasPart ? "a part of it is missing or was changed" : "it is not an invitation token");
  }
  if (others.length > 0) throw invalid("there are several tokens in this text");
  try {
    return read(body);
  } catch (cause) {
    throw invalid("it was made by another version of Sojourn", cause);
  }
}

/** A word of at least this length counts as a piece of a token, because ordinary words are shorter. */
const PART_LENGTH = 30;
/** Only this many words are searched for a token, so that a long text is refused quickly. */
const WORDS_MAX = 200;

/**
 * Returns the words of the text that can belong to a token. Undoes what mail, chats and word processors do to a long
 * line: invisible characters, and dashes in place of hyphens.
 */
function wordsOf(text: string): string[] {
  return text
    .replace(/[\u00AD\u200B-\u200D\u2060\uFEFF]/g, "")
    .replace(/—/g, "--")
    .replace(/[‐‑‒–−]/g, "-")
    .split(/[^A-Za-z0-9_-]+/)
    .filter((word) => word !== "")
    .slice(0, WORDS_MAX);
}

/**
 * Finds the tokens in the text, and returns their bodies. A long line may have been broken, so a token can consist of
 * several words. The checksum tells which words belong together.
 */
function wholeTokens(words: readonly string[]): Buffer[] {
  const found: Buffer[] = [];
  for (let first = 0; first < words.length; first++) {
    let token = "";
    for (let last = first; last < words.length; last++) {
      token += words[last]!;
      if (token.length > TOKEN_LENGTH_MAX) break;
      const body = bodyOf(token);
      if (body === undefined) continue;
      found.push(body);
      first = last;
      break;
    }
  }
  return found;
}

/** Returns the token's bytes without the checksum; undefined if the checksum is wrong. */
function bodyOf(token: string): Buffer | undefined {
  const bytes = Buffer.from(token, "base64url");
  if (bytes.length < SECRET_SIZE + CHECKSUM_SIZE) return undefined;
  const body = bytes.subarray(0, -CHECKSUM_SIZE);
  return sha256(body).subarray(0, CHECKSUM_SIZE).equals(bytes.subarray(body.length)) ? body : undefined;
}

function read(body: Buffer): Token {
  const from = new FieldReader("token", body.subarray(0, -SECRET_SIZE), {
    vbds: undefined,
    bitmapBytesMax: 0,
  });
  const version = from.integer("version", { min: VERSION, max: VERSION_WITH_ADMIN });
  const cluster = from.name("cluster", CLUSTER_ID_LENGTH);
  const inviter = from.name("inviter", HOST_ID_LENGTH_MAX);
  const expiresAtMs = from.integer("expiry", { min: 0, max: SECONDS_MAX }) * 1000;
  const list = (field: string): string[] => {
    const count = from.integer(field, { min: 0, max: ADDRESSES_MAX });
    return Array.from({ length: count }, () => from.name("address", ADDRESS_LENGTH_MAX));
  };
  const addresses = list("addresses");
  const through = version >= VERSION_WITH_RELAYS && { relays: list("relays") };
  from.end();
  const secret = new Uint8Array(body.subarray(-SECRET_SIZE));
  return {
    cluster,
    inviter,
    expiresAtMs,
    addresses,
    ...through,
    ...(version === VERSION_WITH_ADMIN && { isAdmin: true }),
    secret,
  };
}

function invalid(reason: string, cause?: unknown): NodeError {
  return new NodeError("TOKEN_INVALID", { reason }, { cause });
}
