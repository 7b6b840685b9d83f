/**
 * Runs before every handshake of a host with a key ring: the dialler names the keys that it could use, and the listener
 * chooses the first that it knows.
 *
 *   dialler ── u8 count · count ids of 8 bytes ──▶ listener
 *   dialler ◀── the chosen id ───────────────────── listener, or nothing: it closes
 *
 * Both ends then mix the key's secret and this exchange into the handshake: into Noise as its prologue, into TLS as a
 * proof over the session. So the ids need not be secret, and the handshake fails if they were changed on the way. A
 * stranger learns only libp2p's protocol names, which both ends exchange earlier: a listener that knows none of the
 * keys closes without an answer.
 */

import { createHash } from "node:crypto";
import { type NoiseComponents, noise } from "@chainsafe/libp2p-noise";
import type {
  ConnectionEncrypter,
  MessageStream,
  SecureConnectionOptions,
  SecuredConnection,
} from "@libp2p/interface";
import { AbstractMultiaddrConnection, byteStream } from "@libp2p/utils";
import { assert, toError } from "../../protocol/errors.ts";
import { keyWasNamed } from "./handshake-rooms.ts";
import { type AdmissionKey, KEY_ID_SIZE, KEYS_OFFERED_MAX, type KeyRing, sameBytes } from "./key-ring.ts";

/**
 * Thrown when the two ends agree on no key. The reason goes to this host's log only; the peer is told
 * nothing.
 */
class AdmissionRefused extends Error {
  override readonly name = "AdmissionRefused";
}

export type AgreedKey = {
  readonly key: AdmissionKey;
  /**
   * 32 bytes that only the two ends can know. Both ends use them in the handshake, so the handshake fails if someone
   * changed the exchange of key ids.
   */
  readonly binding: Uint8Array;
};

/**
 * The key that admitted each connection. The map's key is the connection's `timeline` object: libp2p gives an
 * encrypted connection the same object as the TCP connection below it, and nothing else links the two.
 */
const keys = new WeakMap<object, AdmissionKey>();

/** Returns the key that admitted the connection; undefined if the connection's network has no key ring. */
export function keyOf(connection: { timeline: object }): AdmissionKey | undefined {
  return keys.get(connection.timeline);
}

type Role = "dialler" | "listener";

/** Maximum number of bytes that a peer may send between the exchange of key ids and the handshake. */
const EARLY_SIZE_MAX = 64 << 10;

/**
 * Agrees on a key with the peer, before the handshake. Throws AdmissionRefused. If the peer has already sent bytes of
 * the handshake, they stay in `raw`.
 */
export async function agreeOnKey(
  raw: MessageStream,
  ring: KeyRing,
  { role, remotePeer, signal }: { role: Role } & Pick<SecureConnectionOptions, "remotePeer" | "signal">,
): Promise<AgreedKey> {
  assert(raw instanceof AbstractMultiaddrConnection, "keys are agreed on over the connection of a socket");
  const bytes = byteStream(raw, { maxBufferSize: EARLY_SIZE_MAX });
  const options = signal === undefined ? {} : { signal };
  const encoded: Octets = {
    read: async (size) => (await bytes.read({ ...options, bytes: size })).slice(),
    write: (sent) => bytes.write(sent, options),
  };
  try {
    const agreed =
      role === "dialler"
        ? await asDialler(encoded, ring.offer(remotePeer?.toString()))
        : await asListener(encoded, ring);
    keys.set(raw.timeline, agreed.key);
    if (agreed.key.excludes === undefined) keyWasNamed(raw);
    return agreed;
  } finally {
    bytes.unwrap();
  }
}

type Octets = { read(size: number): Promise<Uint8Array>; write(encoded: Uint8Array): Promise<void> };

async function asDialler(encoded: Octets, offered: readonly AdmissionKey[]): Promise<AgreedKey> {
  const ids = offered.slice(0, KEYS_OFFERED_MAX).map(({ id }) => id);
  if (ids.length === 0) throw new AdmissionRefused("the other host is not a member of this cluster");
  const offer = Buffer.concat([Uint8Array.of(ids.length), ...ids]);
  await encoded.write(offer);
  const taken = await encoded.read(KEY_ID_SIZE).catch((cause: unknown) => {
    // The cause is ambiguous: a peer closes without an answer if it knows none of our keys, and also on a timeout.
    const reason =
      "the peer ended the handshake: it knows no cluster secret of ours, or is too busy to answer";
    throw new AdmissionRefused(reason, { cause });
  });
  const key = offered.find(({ id }) => sameBytes(id, taken));
  if (key === undefined)
    throw new AdmissionRefused("the other host chose a cluster secret that was not offered");
  return { key, binding: bindingOf(key, offer) };
}

async function asListener(encoded: Octets, ring: KeyRing): Promise<AgreedKey> {
  const head = await encoded.read(1);
  const count = head[0]!;
  if (count < 1 || count > KEYS_OFFERED_MAX)
    throw new AdmissionRefused(`the other host offered an invalid number of keys: ${count}`);
  const ids = await encoded.read(count * KEY_ID_SIZE);
  const named = Array.from({ length: count }, (_, index) =>
    ids.subarray(index * KEY_ID_SIZE, (index + 1) * KEY_ID_SIZE),
  );
  const key = named.map((id) => ring.find(id)).find((found) => found !== undefined);
  if (key === undefined) {
    const text = named.map((id) => Buffer.from(id).toString("hex")).join(" ");
    throw new AdmissionRefused(`the other host offered an unknown, expired or used-up key ${text}`);
  }
  await encoded.write(key.id);
  return { key, binding: bindingOf(key, Buffer.concat([head, ids])) };
}

function bindingOf({ id, secret }: AdmissionKey, offer: Uint8Array): Uint8Array {
  const hash = createHash("sha256").update("sojourn admission 1").update(offer).update(id);
  return hash.update(secret).digest();
}

/** Encrypts connections with libp2p's Noise, after both ends have agreed on a key. */
export function keyedNoise(ring: KeyRing) {
  return (components: NoiseComponents): ConnectionEncrypter => new KeyedNoise(components, ring);
}

class KeyedNoise implements ConnectionEncrypter {
  readonly protocol = "/sojourn/noise/1.0.0";
  readonly #components: NoiseComponents;
  readonly #ring: KeyRing;

  constructor(components: NoiseComponents, ring: KeyRing) {
    this.#components = components;
    this.#ring = ring;
  }

  secureInbound(raw: MessageStream, options?: SecureConnectionOptions): Promise<SecuredConnection> {
    return this.#secure(raw, "listener", options);
  }

  secureOutbound(raw: MessageStream, options?: SecureConnectionOptions): Promise<SecuredConnection> {
    return this.#secure(raw, "dialler", options);
  }

  async #secure(
    raw: MessageStream,
    role: Role,
    options: SecureConnectionOptions = {},
  ): Promise<SecuredConnection> {
    try {
      const { binding } = await agreeOnKey(raw, this.#ring, { ...options, role });
      // Make a new Noise instance for each connection, because its prologue depends on the exchange with this
      // peer.
      const encrypter = noise({ prologueBytes: binding })(this.#components);
      return await (role === "listener"
        ? encrypter.secureInbound(raw, options)
        : encrypter.secureOutbound(raw, options));
    } catch (error) {
      raw.abort(toError(error));
      throw error;
    }
  }
}
