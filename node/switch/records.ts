/** The records on a link's TLS connection: `u8 type, u24 size, body`. protocol/internals/links.md describes them. */

import type { Claim } from "./orders.ts";

export const RECORD = { frame: 1, claim: 2, release: 3, ping: 4, pong: 5, chosen: 6 } as const;

export const HEAD_BYTES = 4;
/** The size of the virtio-net header that precedes each frame. */
export const VNET_BYTES = 10;
/** Enough for that header, an Ethernet header with two VLAN tags, and an IP packet of 64 KiB. */
export const BODY_BYTES_MAX = 65_600;
const MAC_BYTES = 6;
const GENERATION_BYTES = 6;
const DOMAIN_BYTES_MAX = 256;

export function record(type: number, body: Uint8Array = Buffer.alloc(0)): Buffer {
  const all = Buffer.allocUnsafe(HEAD_BYTES + body.length);
  writeHead(all, 0, { type, size: body.length });
  all.set(body, HEAD_BYTES);
  return all;
}

export function writeHead(target: Buffer, at: number, { type, size }: { type: number; size: number }): void {
  target[at] = type;
  target.writeUIntBE(size, at + 1, 3);
}

export function claimRecord({ mac, generation, domain }: Claim): Buffer {
  const numbers = Buffer.alloc(MAC_BYTES + GENERATION_BYTES);
  numbers.writeUIntBE(mac, 0, MAC_BYTES);
  numbers.writeUIntBE(generation, MAC_BYTES, GENERATION_BYTES);
  return record(RECORD.claim, Buffer.concat([numbers, Buffer.from(domain)]));
}

/** Decodes a host's claim to a MAC address. Throws if it is malformed. */
export function readClaim(body: Buffer): Claim {
  const domain = body.subarray(MAC_BYTES + GENERATION_BYTES);
  // Refuse multicast addresses (lowest bit of the first byte): no network card has one.
  if (domain.length === 0 || domain.length > DOMAIN_BYTES_MAX || (body[0]! & 1) !== 0)
    throw new Error("the other host has sent an invalid claim of a MAC address");
  return {
    mac: body.readUIntBE(0, MAC_BYTES),
    generation: body.readUIntBE(MAC_BYTES, GENERATION_BYTES),
    domain: domain.toString(),
  };
}

export function releaseRecord(mac: number): Buffer {
  const body = Buffer.alloc(MAC_BYTES);
  body.writeUIntBE(mac, 0, MAC_BYTES);
  return record(RECORD.release, body);
}

/** Returns the released MAC address. Throws if the body has none. */
export function readRelease(body: Buffer): number {
  if (body.length < MAC_BYTES) throw new Error("the other host has sent an invalid release of a MAC address");
  return body.readUIntBE(0, MAC_BYTES);
}

/** Splits a byte stream into records. It never stores more than one record. */
export class RecordReader {
  readonly #onRecord: (type: number, body: Buffer) => void;
  readonly #partial = Buffer.allocUnsafeSlow(HEAD_BYTES + BODY_BYTES_MAX);
  #partialBytes = 0;

  /** `body` is valid only during the call of `onRecord`. */
  constructor(onRecord: (type: number, body: Buffer) => void) {
    this.#onRecord = onRecord;
  }

  /** Throws if a record is too large. */
  push(piece: Buffer): void {
    let at = 0;
    while (at < piece.length) {
      const isHeadHere = this.#partialBytes === 0 && piece.length - at >= HEAD_BYTES;
      const end = isHeadHere ? at + sizeOf(piece, at) : Number.POSITIVE_INFINITY;
      if (end <= piece.length) {
        this.#onRecord(piece[at]!, piece.subarray(at + HEAD_BYTES, end));
        at = end;
      } else at += this.#collect(piece, at);
    }
  }

  /** Adds bytes to a record that is spread over several pieces. Returns how many it has taken. */
  #collect(piece: Buffer, at: number): number {
    const partial = this.#partial;
    const needed = (): number => (this.#partialBytes < HEAD_BYTES ? HEAD_BYTES : sizeOf(partial, 0));
    const end = Math.min(piece.length, at + needed() - this.#partialBytes);
    this.#partialBytes += piece.copy(partial, this.#partialBytes, at, end);
    if (this.#partialBytes === needed()) {
      const body = partial.subarray(HEAD_BYTES, this.#partialBytes);
      this.#partialBytes = 0;
      this.#onRecord(partial[0]!, body);
    }
    return end - at;
  }
}

/** Returns the size of the record at `at`, with its head. */
function sizeOf(bytes: Buffer, at: number): number {
  const size = bytes.readUIntBE(at + 1, 3);
  if (size > BODY_BYTES_MAX) throw new Error(`the other host has sent an oversized message of ${size} bytes`);
  return HEAD_BYTES + size;
}
