/**
 * The keys with which a host admits other hosts.
 *
 * A key is a secret that both ends must know before they speak: that of a cluster or of an invitation. Each key has
 * an id, which is sent in its place and does not reveal the secret. A host that knows the secret may begin a
 * handshake; the key ring then decides whether to admit it by its proven identity.
 */

import { createHash } from "node:crypto";
import { assert } from "../../protocol/errors.ts";
import type { Gossip } from "./gossip.ts";
import type { Connection, HostId, Network } from "./network.ts";

export const KEY_ID_SIZE = 8;
const SECRET_SIZE_MIN = 32;

export type AdmissionKey = {
  /** Has `KEY_ID_SIZE` bytes. */
  readonly id: Uint8Array;
  /** Has at least `SECRET_SIZE_MIN` random bytes. */
  readonly secret: Uint8Array;
  /** Whether a channel of `protocol` may be opened on a connection under this key. */
  allows(protocol: string): boolean;
  /** Set if the key admits nobody, and only tells this host that it is excluded (`exclusion-keys.ts`). */
  readonly excludes?: HostId;
};

export interface KeyRing {
  /**
   * Returns the keys to try when dialling a host, best first, at most `KEYS_OFFERED_MAX`. If there are none, the host
   * is not dialled.
   */
  offer(peer: HostId | undefined): readonly AdmissionKey[];
  /** Returns the key with the id that a dialling host has sent; undefined if the key is unknown or expired. */
  find(id: Uint8Array): AdmissionKey | undefined;
  /** Returns why this authenticated host is refused under `key`; undefined if it is admitted. */
  refusal(peer: HostId, key: AdmissionKey): string | undefined;
  /** Called after each handshake, in either direction, with the other host's proven identity. */
  noteHandshake?(peer: HostId, key: AdmissionKey): void;
  /** Whether the member list has an address with this `source` (see `sourceOf` in `handshake-rooms.ts`). */
  isMemberAt?(source: string): boolean;
}

export const KEYS_OFFERED_MAX = 8;

/** A network that admits other hosts by the keys of a key ring. */
export interface KeyedNetwork extends Network {
  readonly gossip: Gossip;
  /** Returns the key that admitted the connection. */
  keyOf(connection: Connection): AdmissionKey | undefined;
  /** Calls `listener` for each new connection, whether this host or the peer has dialled. */
  onConnection(listener: (connection: Connection) => void): void;
  /** Checks all connections again, and cuts those that are not allowed any more. Call it after a host was revoked. */
  recheck(): void;
}

/** Derives a key's id from its secret. The id means nothing to a host without the secret. */
export function keyIdOf(secret: Uint8Array): Uint8Array {
  assert(secret.byteLength >= SECRET_SIZE_MIN, "a short secret");
  return createHash("sha256").update("sojourn key id 1").update(secret).digest().subarray(0, KEY_ID_SIZE);
}

/** A key ring with one secret; it admits every host that knows the secret. */
export function singleKey(secret: Uint8Array): KeyRing {
  const id = keyIdOf(secret);
  const key: AdmissionKey = { id, secret, allows: () => true };
  return {
    offer: () => [key],
    find: (named) => (sameBytes(named, id) ? key : undefined),
    refusal: () => undefined,
  };
}

export function sameBytes(one: Uint8Array, other: Uint8Array): boolean {
  return one.length === other.length && one.every((byte, index) => byte === other[index]);
}
