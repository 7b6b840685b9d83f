/**
 * A placement record: where a VM is, signed by that host. This file has the record, its bytes, and the checks that need
 * no other record. `placement-table.ts` decides which of many records counts; `placement-messages.ts` says how they
 * travel.
 *
 *   signed record = record · signature[64]
 *   record        = name LABEL, name domain, name name, name host, name host_name, varint generation, u8 state,
 *                   varint memory_bytes, varint count, (name vbd, varint size_bytes) …,
 *                   varint count, (name host, varint generation, varint at_ms, varint dirty_blocks + 1 or 0) …,
 *                   u8 disputes (name host, varint generation)?, varint seq, varint time_ms
 *
 * The host that a record is about signs it, so any host may relay it. Records are only information: the right to run a
 * VM comes from the journal and the handover, never from here.
 */

import { badField } from "./bytes.ts";
import { assert, ProtocolError } from "./errors.ts";
import { BLOCK_COUNT_MAX, NAME_LENGTH_MAX, VBD_SIZE_BYTES_MAX, VBDS_MAX } from "./limits.ts";
import type { HostId } from "./messages.ts";
import { domainNameOrId, hostNameOrId } from "./names.ts";
import type { Generation } from "./units.ts";
import { FieldReader, FieldWriter } from "./wire/fields.ts";

/**
 * `gone`: the VM was destroyed and nothing is left of it. Such a record is still sent for a while, so that no old
 * record brings the VM back.
 */
export type PlacementState = "running" | "suspended" | "stopped" | "crashed" | "gone";

/** A copy of the VM's disks on another host, as the VM's host knows it. */
export type PlacedReplica = {
  readonly host: HostId;
  /** The replica has everything that was written up to the end of this generation (the VM's time on one host). */
  readonly generation: Generation;
  /** When the VM's host last updated its record of this replica, by its own clock. */
  readonly atMs: number;
  /** How many blocks the replica lacked when this record was made. */
  readonly dirtyBlocks?: number;
};

export type Placement = {
  readonly domain: string;
  readonly name: string;
  /** The host that has the VM, under `generation`. This host signs the record. */
  readonly host: HostId;
  readonly hostName: string;
  readonly generation: Generation;
  readonly state: PlacementState;
  readonly memoryBytes: number;
  readonly vbds: readonly { readonly name: string; readonly sizeBytes: number }[];
  readonly replicas: readonly PlacedReplica[];
  /**
   * Names another host's claim to the VM, which this record's host contests because its own journal says that it is the
   * owner. A record with this field is kept despite its lower generation, so that every host sees the conflict.
   */
  readonly disputes?: { readonly host: HostId; readonly generation: Generation };
  /**
   * The number of the record. It rises with every record that a host makes: the time in milliseconds by its clock,
   * never the same twice.
   */
  readonly seq: number;
  /** When the record was made, by the host's clock. */
  readonly timeMs: number;
};

export type SignedPlacement = {
  readonly placement: Placement;
  /** The record with its signature, as sent and stored. */
  readonly octets: Uint8Array;
};

/** The largest signed record in bytes: room for 64 disks and 32 replicas. */
export const PLACEMENT_SIZE_MAX = 16 << 10;
export const REPLICAS_MAX = 32;
const PLACEMENT_SIGNATURE_SIZE = 64;

const LABEL = "sojourn placement 1";
const ID_LENGTH_MAX = 128;
const MEMORY_BYTES_MAX = 2 ** 46;

/** The numbers that stand for the states in a record. A number is never reused. */
const STATE = { running: 1, suspended: 2, stopped: 3, crashed: 4, gone: 5 } as const satisfies Record<
  PlacementState,
  number
>;

const NO_VBDS = { vbds: undefined, bitmapBytesMax: 0 } as const;

/** Encodes a record as the bytes that its host signs. */
export function placementBytes(placement: Placement): Uint8Array {
  const { vbds, replicas, disputes } = placement;
  const to = new FieldWriter();
  to.name(LABEL, LABEL.length);
  to.name(placement.domain, ID_LENGTH_MAX);
  to.name(placement.name, NAME_LENGTH_MAX);
  to.name(placement.host, ID_LENGTH_MAX);
  to.name(placement.hostName, NAME_LENGTH_MAX);
  to.integer(placement.generation);
  to.member(placement.state, STATE);
  to.integer(placement.memoryBytes);
  assert(vbds.length <= VBDS_MAX && replicas.length <= REPLICAS_MAX, "a placement over its limits");
  to.integer(vbds.length);
  for (const { name, sizeBytes } of vbds) {
    to.name(name, NAME_LENGTH_MAX);
    to.integer(sizeBytes);
  }
  to.integer(replicas.length);
  for (const { host, generation, atMs, dirtyBlocks } of replicas) {
    to.name(host, ID_LENGTH_MAX);
    to.integer(generation);
    to.integer(atMs);
    to.integer(dirtyBlocks === undefined ? 0 : dirtyBlocks + 1);
  }
  to.integer(disputes === undefined ? 0 : 1);
  if (disputes !== undefined) {
    to.name(disputes.host, ID_LENGTH_MAX);
    to.integer(disputes.generation);
  }
  to.integer(placement.seq);
  to.integer(placement.timeMs);
  return to.finish();
}

/** Joins a record with its signature. `octets` is the record as encoded by `placementBytes`. */
export function joinPlacement(
  placement: Placement,
  { octets, signature }: { octets: Uint8Array; signature: Uint8Array },
): SignedPlacement {
  assert(signature.length === PLACEMENT_SIGNATURE_SIZE, "not a signature");
  const joined = new Uint8Array(octets.length + signature.length);
  joined.set(octets);
  joined.set(signature, octets.length);
  assert(joined.length <= PLACEMENT_SIZE_MAX, "a placement over its size");
  return { placement, octets: joined };
}

export function signedPart({ octets }: SignedPlacement): { octets: Uint8Array; signature: Uint8Array } {
  const size = octets.length - PLACEMENT_SIGNATURE_SIZE;
  return { octets: octets.subarray(0, size), signature: octets.subarray(size) };
}

/**
 * Decodes a signed record, and keeps a copy of `bytes`. Throws ProtocolError if it is not valid, but does not check
 * the signature.
 */
export function decodePlacement(bytes: Uint8Array): SignedPlacement {
  if (bytes.length > PLACEMENT_SIZE_MAX) {
    throw new ProtocolError({
      code: "PROTOCOL_FRAME_TOO_LARGE",
      sizeBytes: bytes.length,
      limitBytes: PLACEMENT_SIZE_MAX,
    });
  }
  if (bytes.length <= PLACEMENT_SIGNATURE_SIZE) {
    throw new ProtocolError({
      code: "PROTOCOL_FRAME_TRUNCATED",
      sizeBytes: bytes.length,
      neededBytes: PLACEMENT_SIGNATURE_SIZE + 1,
    });
  }
  const octets = bytes.slice();
  return { placement: read(octets.subarray(0, octets.length - PLACEMENT_SIGNATURE_SIZE)), octets };
}

/** Returns the later of the record's two timestamps (`seq` and `timeMs`); 0 if `bytes` is not a valid record. */
export function dateOfPlacement(bytes: Uint8Array): number {
  try {
    const { seq, timeMs } = decodePlacement(bytes).placement;
    return Math.max(seq, timeMs);
  } catch (error) {
    if (error instanceof ProtocolError) return 0;
    throw error;
  }
}

/** Returns why a record cannot be true, whichever host signed it; undefined if it may be true. */
export function contradiction({
  host,
  generation,
  state,
  vbds,
  replicas,
  disputes,
}: Placement): string | undefined {
  if (generation < 1) return "a VM's generation is at least 1";
  if (state === "gone" && (vbds.length > 0 || replicas.length > 0))
    return "a deleted VM still lists disks or replicas";
  if (replicas.some((replica) => replica.generation > generation)) return "a replica newer than the VM";
  if (new Set(vbds.map(({ name }) => name)).size < vbds.length) return "two disks have the same name";
  if (new Set(replicas.map((replica) => replica.host)).size < replicas.length)
    return "two replicas on one host";
  if (disputes?.host === host) return "a host disputes its own claim to the VM";
  if (disputes !== undefined && disputes.generation <= generation)
    return "disputes a claim that is no newer than its own";
  return undefined;
}

function read(octets: Uint8Array): Placement {
  const from = new FieldReader("placement", octets, NO_VBDS);
  if (from.name("label", LABEL.length) !== LABEL)
    throw badField("placement.label", "the data is not a record of a VM's location");
  const domain = from.name("domain", ID_LENGTH_MAX);
  // Replace an invalid name by the id, instead of refusing the record. A refusal would hide the VM.
  const name = domainNameOrId(domain, from.name("name", NAME_LENGTH_MAX));
  const host = from.name("host", ID_LENGTH_MAX);
  const hostName = hostNameOrId(host, from.name("host_name", NAME_LENGTH_MAX));
  const generation = from.integer("generation");
  const state = from.member("state", STATE);
  const memoryBytes = from.integer("memory_bytes", { min: 0, max: MEMORY_BYTES_MAX });
  const vbds: { name: string; sizeBytes: number }[] = [];
  for (let left = from.integer("vbds", { min: 0, max: VBDS_MAX }); left > 0; left--) {
    const vbd = from.name("vbd", NAME_LENGTH_MAX);
    vbds.push({ name: vbd, sizeBytes: from.integer("vbd_size", { min: 0, max: VBD_SIZE_BYTES_MAX }) });
  }
  const replicas: PlacedReplica[] = [];
  for (let left = from.integer("replicas", { min: 0, max: REPLICAS_MAX }); left > 0; left--) {
    replicas.push(readReplica(from));
  }
  const isDisputing = from.integer("disputes", { min: 0, max: 1 }) === 1;
  const disputes = isDisputing
    ? { host: from.name("disputed_host", ID_LENGTH_MAX), generation: from.integer("disputed_generation") }
    : undefined;
  const seq = from.integer("seq");
  const timeMs = from.integer("time_ms");
  from.end();
  const said = { domain, name, host, hostName, generation, state, memoryBytes, vbds, replicas, seq, timeMs };
  return disputes === undefined ? said : { ...said, disputes };
}

function readReplica(from: FieldReader): PlacedReplica {
  const host = from.name("replica_host", ID_LENGTH_MAX);
  const generation = from.integer("replica_generation");
  const atMs = from.integer("replica_at_ms");
  const dirty = from.integer("replica_dirty_blocks", { min: 0, max: VBDS_MAX * BLOCK_COUNT_MAX });
  return { host, generation, atMs, ...(dirty === 0 ? {} : { dirtyBlocks: dirty - 1 }) };
}
