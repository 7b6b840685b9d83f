/**
 * Membership messages on the wire. A channel carries whole frames, so messages have no length field; the transport
 * authenticates the bytes, so they have no checksum. Fixed fields are big-endian, the others as in `wire/fields.ts`.
 *
 *    0       2 bytes
 *   +-------+------
 *   | type  | body (0 to MEMBERSHIP_MESSAGE_SIZE_MAX - 2 bytes) ...
 *   +-------+------
 *
 *   update       varint record_size, record, signature[64], u8 status, accusations by status: for suspect
 *                varint count and the accusations, for dead one accusation, else none
 *   record       name host, varint incarnation, u8 state, name name, varint count, name address …,
 *                varint free_bytes, varint domain_count, name life
 *   accusation   u8 kind, name from, signature[64]
 *
 * A receiver refuses an unknown type, unless the type has OPTIONAL set: then it skips the message. Decoded messages
 * are within their limits, but their signatures are not checked yet. `claims.ts` checks a signature once its update
 * would change what this host believes.
 */

import { ByteReader, ByteWriter, badField } from "../bytes.ts";
import { assert, ProtocolError } from "../errors.ts";
import { FieldReader, FieldWriter } from "../wire/fields.ts";
import {
  ACCUSATIONS_MAX,
  ADDRESS_LENGTH_MAX,
  ADDRESSES_MAX,
  DOMAIN_COUNT_MAX,
  HOST_LENGTH_MAX,
  HOST_NAME_LENGTH_MAX,
  INCARNATION_MAX,
  LIFE_LENGTH_MAX,
  MEMBERSHIP_MESSAGE_SIZE_MAX,
  SEQUENCE_MAX,
  SIGNATURE_SIZE,
} from "./limits.ts";
import type { Accusation, AccusationKind, MemberRecord, MembershipMessage, Update } from "./messages.ts";

/** This bit is set in the numbers of message types that an older peer may skip. */
export const OPTIONAL = 0x8000;

/** Numbers are never reused; the number of a retired message stays here as a comment. */
const MESSAGE_TYPE = {
  ping: 1,
  ack: 2,
  "ping-request": 3,
  nack: 4,
  gossip: 5,
  compare: 6,
  state: 7,
} as const satisfies Record<MembershipMessage["type"], number>;

const STATUS = { alive: 0, suspect: 1, dead: 2, left: 3 } as const;
const STATE = { alive: 0, left: 1 } as const;
const KIND = { suspect: 1, dead: 2 } as const satisfies Record<AccusationKind, number>;
const WANTS_ANSWER = 1;

const NO_VBDS = { vbds: undefined, bitmapBytesMax: 0 } as const;
const U32: { min: number; max: number } = { min: 0, max: 2 ** 32 - 1 };

export function encodeMessage(message: MembershipMessage): Uint8Array {
  const to = new ByteWriter(256);
  const type = MESSAGE_TYPE[message.type];
  to.u8(type >>> 8);
  to.u8(type & 0xff);
  switch (message.type) {
    case "ping":
    case "ack":
      to.varint(message.sequence);
      break;
    case "ping-request":
      to.varint(message.sequence);
      to.octets(nameBytes(message.target, HOST_LENGTH_MAX));
      break;
    case "nack":
      to.varint(message.sequence);
      break;
    case "compare":
      for (const half of message.digest) to.varint(half);
      break;
    case "state":
      to.u8(message.wantsAnswer ? WANTS_ANSWER : 0);
      break;
    case "gossip":
      break;
  }
  if ("updates" in message) for (const update of message.updates) to.octets(encodeUpdate(update));
  assert(to.size <= MEMBERSHIP_MESSAGE_SIZE_MAX, `${message.type} is larger than a message may be`);
  return to.finish();
}

/**
 * Decodes a message. Returns undefined if it is a later version's message that may be skipped. Throws ProtocolError
 * if it is not valid.
 */
export function decodeMessage(octets: Uint8Array): MembershipMessage | undefined {
  if (octets.length > MEMBERSHIP_MESSAGE_SIZE_MAX) {
    throw new ProtocolError({
      code: "PROTOCOL_FRAME_TOO_LARGE",
      sizeBytes: octets.length,
      limitBytes: MEMBERSHIP_MESSAGE_SIZE_MAX,
    });
  }
  const from = new ByteReader(octets);
  const number = (from.u8() << 8) | from.u8();
  switch (number) {
    case MESSAGE_TYPE.ping:
      return { type: "ping", sequence: sequenceOf(from), updates: updatesOf(from) };
    case MESSAGE_TYPE.ack:
      return { type: "ack", sequence: sequenceOf(from), updates: updatesOf(from) };
    case MESSAGE_TYPE["ping-request"]: {
      const sequence = sequenceOf(from);
      const target = nameOf(from, "ping-request.target");
      return { type: "ping-request", sequence, target, updates: updatesOf(from) };
    }
    case MESSAGE_TYPE.nack:
      return ended(from, { type: "nack", sequence: sequenceOf(from) });
    case MESSAGE_TYPE.gossip:
      return { type: "gossip", updates: updatesOf(from) };
    case MESSAGE_TYPE.compare: {
      const digest = [
        from.varint("compare.digest", U32.max),
        from.varint("compare.digest", U32.max),
      ] as const;
      return ended(from, { type: "compare", digest });
    }
    case MESSAGE_TYPE.state: {
      const flags = from.u8();
      if (flags > WANTS_ANSWER) throw badField("state.flags", `unknown flags ${flags}`);
      return { type: "state", wantsAnswer: flags === WANTS_ANSWER, updates: updatesOf(from) };
    }
    default:
      if ((number & OPTIONAL) !== 0) return undefined;
      throw new ProtocolError({ code: "PROTOCOL_UNKNOWN_MESSAGE", type: number });
  }
}

/** The encoded form of each record, kept because a record never changes, is verified once and sent many times. */
const OCTETS = new WeakMap<object, Uint8Array>();

/** Encodes a host's record of itself, without the signature. The host signs these bytes. */
export function recordBytes(record: Omit<MemberRecord, "signature">): Uint8Array {
  const known = OCTETS.get(record);
  if (known !== undefined) return known;
  const to = new FieldWriter();
  assert(record.addresses.length <= ADDRESSES_MAX, "more addresses than may be announced");
  assert(record.incarnation <= INCARNATION_MAX, "no incarnation is left");
  to.name(record.host, HOST_LENGTH_MAX);
  to.integer(record.incarnation);
  to.member(record.state, STATE);
  to.name(record.name, HOST_NAME_LENGTH_MAX);
  to.integer(record.addresses.length);
  for (const address of record.addresses) to.name(address, ADDRESS_LENGTH_MAX);
  to.integer(record.freeBytes);
  to.integer(record.domainCount);
  to.name(record.life, LIFE_LENGTH_MAX);
  const octets = to.finish();
  OCTETS.set(record, octets);
  return octets;
}

/**
 * Encodes an accusation; the accuser signs these bytes. They begin with 0, which the bytes of a record never do, so the
 * signature of an accusation cannot be passed off as that of a record, nor the reverse.
 */
export function encodeAccusation(accused: MemberRecord, by: Omit<Accusation, "signature">): Uint8Array {
  const to = new FieldWriter();
  to.integer(0);
  to.member(by.kind, KIND);
  to.name(by.from, HOST_LENGTH_MAX);
  to.name(accused.host, HOST_LENGTH_MAX);
  to.integer(accused.incarnation);
  return to.finish();
}

/** The encoded form of each update, kept because an update never changes and is sent many times. */
const ENCODED = new WeakMap<Update, Uint8Array>();

export function encodeUpdate(update: Update): Uint8Array {
  const known = ENCODED.get(update);
  if (known !== undefined) return known;
  const { record, status, accusations } = update;
  const octets = recordBytes(record);
  const to = new ByteWriter(octets.length + SIGNATURE_SIZE + 4 + accusations.length * 128);
  to.varint(octets.length);
  to.octets(octets);
  writeSignature(to, record.signature);
  to.u8(STATUS[status]);
  assert(accusations.length === 0 || status === "suspect" || status === "dead", "accused of nothing");
  if (status === "suspect") to.varint(accusations.length);
  for (const { kind, from, signature } of accusations) {
    to.u8(KIND[kind]);
    to.octets(nameBytes(from, HOST_LENGTH_MAX));
    writeSignature(to, signature);
  }
  const encoded = to.finish();
  ENCODED.set(update, encoded);
  return encoded;
}

function writeSignature(to: ByteWriter, signature: Uint8Array): void {
  assert(signature.length === SIGNATURE_SIZE, "not a signature");
  to.octets(signature);
}

function nameBytes(name: string, lengthMax: number): Uint8Array {
  const to = new FieldWriter();
  to.name(name, lengthMax);
  return to.finish();
}

function sequenceOf(from: ByteReader): number {
  return from.varint("sequence", SEQUENCE_MAX);
}

function ended(from: ByteReader, message: MembershipMessage): MembershipMessage {
  from.end(message.type);
  return message;
}

/**
 * Reads all updates up to the end of the message. Needs no limit of its own: each update takes over 130 bytes, and the
 * message size is limited.
 */
function updatesOf(from: ByteReader): Update[] {
  const updates: Update[] = [];
  while (from.remaining > 0) updates.push(updateOf(from));
  return updates;
}

function updateOf(from: ByteReader): Update {
  const record = recordOf(from.octets(from.varint("record", from.remaining)), from);
  const number = from.u8();
  const status = (["alive", "suspect", "dead", "left"] as const)[number];
  if (status === undefined) throw badField("update.status", `unknown value ${number}`);
  // The status must be `left` if and only if the member's own record says so, whatever the accusations.
  const fits = status === "left" ? record.state === "left" : record.state === "alive";
  if (!fits)
    throw badField(
      "update.status",
      `the status ${status} contradicts the host's own record, which says ${record.state}`,
    );
  return { record, status, accusations: accusationsOf(from, status, record) };
}

function recordOf(octets: Uint8Array, after: ByteReader): MemberRecord {
  const from = new FieldReader("record", octets, NO_VBDS);
  const host = from.name("host", HOST_LENGTH_MAX);
  const incarnation = from.integer("incarnation", { min: 0, max: INCARNATION_MAX });
  const state = from.member("state", STATE);
  const name = from.name("name", HOST_NAME_LENGTH_MAX);
  const addresses: string[] = [];
  for (let left = from.integer("addresses", { min: 0, max: ADDRESSES_MAX }); left > 0; left--) {
    addresses.push(from.name("addresses", ADDRESS_LENGTH_MAX));
  }
  const freeBytes = from.integer("free_bytes");
  const domainCount = from.integer("domain_count", { min: 0, max: DOMAIN_COUNT_MAX });
  const life = from.name("life", LIFE_LENGTH_MAX);
  from.end();
  const signature = signatureOf(after);
  return { host, incarnation, life, state, name, addresses, freeBytes, domainCount, signature };
}

function accusationsOf(from: ByteReader, status: Update["status"], { host }: MemberRecord): Accusation[] {
  if (status === "alive" || status === "left") return [];
  const count = status === "dead" ? 1 : from.varint("accusations", ACCUSATIONS_MAX);
  if (count === 0) throw badField("accusations", "a host is marked as suspect, but no host has reported it");
  const accusations: Accusation[] = [];
  for (let left = count; left > 0; left--) {
    const kind = kindOf(from.u8());
    if (status === "dead" && kind !== "dead")
      throw badField("accusation.kind", "a host is marked as dead, but was only reported as suspect");
    const accuser = nameOf(from, "accusation.from");
    if (accuser === host) throw badField("accusation.from", "a host accuses itself");
    if (accusations.some((other) => other.from === accuser)) throw badField("accusation.from", "twice");
    accusations.push({ kind, from: accuser, signature: signatureOf(from) });
  }
  return accusations;
}

function kindOf(number: number): AccusationKind {
  if (number === KIND.suspect) return "suspect";
  if (number === KIND.dead) return "dead";
  throw badField("accusation.kind", `unknown value ${number}`);
}

/** Copies the signature, because updates outlive the message that brought them. */
function signatureOf(from: ByteReader): Uint8Array {
  return from.octets(SIGNATURE_SIZE).slice();
}

function nameOf(from: ByteReader, field: string): string {
  const size = from.varint(field, HOST_LENGTH_MAX * 3);
  const prefix = new ByteWriter(size + 2);
  prefix.varint(size);
  prefix.octets(from.octets(size));
  return new FieldReader("update", prefix.finish(), NO_VBDS).name(field, HOST_LENGTH_MAX);
}
