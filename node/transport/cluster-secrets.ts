/**
 * The cluster's secrets, 32 random bytes each. The newest is used; older ones are accepted until the time that the
 * newer secret states.
 *
 * Secrets are only added, so members that make new secrets at the same time agree in the end: the secret with the
 * highest epoch (its number) is the newest, and within an epoch the one with the lowest id. Members exchange secrets
 * over connections that an older secret protects (`exchange.ts`). A member that was away until all secrets that it
 * knows had expired must join again.
 *
 *    a secret on the wire = u8 version · varint epoch · varint ms since 1970 · secret[32]
 */

import { ByteReader, ByteWriter, badField } from "../../protocol/bytes.ts";
import { hexOf } from "../../protocol/members/statement.ts";
import { keyIdOf } from "./key-ring.ts";
import { sha256 } from "./signing.ts";

export type ClusterSecret = {
  readonly epoch: number;
  /** When the older secrets stop being accepted, in milliseconds since 1970. */
  readonly othersEndAtMs: number;
  readonly secret: Uint8Array;
};

export const SECRET_SIZE = 32;
/** Maximum number of secrets kept or offered in a dial. The oldest are dropped first. */
export const SECRETS_MAX = 8;

const VERSION = 1;
const EPOCH_MAX = 2 ** 32;
/**
 * A new secret's epoch (its number) may exceed the newest known epoch by at most this much. No cluster rotates its
 * secret that often while a host is away.
 */
const EPOCH_JUMP_MAX = 1 << 16;
const TIME_MAX = 2 ** 48;

export class SecretSet {
  /** The known secrets, the newest first. */
  #secrets: readonly ClusterSecret[] = [];

  constructor(secrets: readonly ClusterSecret[] = []) {
    for (const secret of secrets) this.#insert(secret);
  }

  all(): readonly ClusterSecret[] {
    return this.#secrets;
  }

  /** The secrets that are still accepted for new connections at `nowMs`, the newest first. */
  accepted(nowMs: number): readonly ClusterSecret[] {
    return this.#secrets.filter((_, index) =>
      this.#secrets.slice(0, index).every(({ othersEndAtMs }) => nowMs < othersEndAtMs),
    );
  }

  /** Makes the record of the cluster's next secret from `secret`. */
  next(secret: Uint8Array, othersEndAtMs: number): ClusterSecret {
    return { epoch: (this.#secrets[0]?.epoch ?? 0) + 1, othersEndAtMs, secret };
  }

  /**
   * Adds a secret. Returns false if it is known already, or older than all kept ones. Throws ProtocolError
   * for an invalid one.
   */
  add(secret: ClusterSecret): boolean {
    const newest = this.#secrets[0]?.epoch ?? secret.epoch;
    if (secret.epoch > newest + EPOCH_JUMP_MAX)
      throw badField("cluster-secret.epoch", "far ahead of this host's cluster secret");
    return this.#insert(secret);
  }

  // The methods below let members compare and exchange their secrets (see `exchange.ts`).

  ids(): string[] {
    return this.#secrets.map(itemId);
  }

  get(id: string): Uint8Array | undefined {
    const found = this.#secrets.find((secret) => itemId(secret) === id);
    return found === undefined ? undefined : encodeSecret(found);
  }

  #insert(secret: ClusterSecret): boolean {
    const id = itemId(secret);
    if (this.#secrets.some((each) => itemId(each) === id)) return false;
    const all = [...this.#secrets, secret].sort(newestFirst);
    this.#secrets = all.slice(0, SECRETS_MAX);
    return this.#secrets.includes(secret);
  }
}

export function encodeSecret({ epoch, othersEndAtMs, secret }: ClusterSecret): Uint8Array {
  const to = new ByteWriter();
  to.u8(VERSION);
  to.varint(epoch);
  to.varint(othersEndAtMs);
  to.octets(secret);
  return to.finish();
}

/** Reads a secret in its form on the wire. Throws ProtocolError. */
export function decodeSecret(bytes: Uint8Array): ClusterSecret {
  const from = new ByteReader(bytes);
  if (from.u8() !== VERSION) throw badField("cluster-secret.version", "unknown");
  const epoch = from.varint("cluster-secret.epoch", EPOCH_MAX);
  const othersEndAtMs = from.varint("cluster-secret.time", TIME_MAX);
  const secret = from.octets(SECRET_SIZE).slice();
  from.end("cluster-secret");
  return { epoch, othersEndAtMs, secret };
}

function newestFirst(one: ClusterSecret, other: ClusterSecret): number {
  if (one.epoch !== other.epoch) return other.epoch - one.epoch;
  return hexOf(keyIdOf(one.secret)) < hexOf(keyIdOf(other.secret)) ? -1 : 1;
}

/**
 * The id that members use when they compare their secrets. It covers the whole record: the same secret with another
 * end time has another id.
 */
function itemId(secret: ClusterSecret): string {
  return hexOf(sha256(encodeSecret(secret)).subarray(0, 16));
}
