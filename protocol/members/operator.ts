/**
 * An operator can decide who is a member of a cluster, by statements signed with a key of the operator's own. No host
 * stores this key, so a stolen host cannot admit or revoke others. If a host is set to follow such a key, only
 * statements signed with it decide who is a member:
 *
 *   allow    these hosts may be members; each is one as soon as a member has admitted it
 *   revoke   these hosts are shut out for ever
 *
 *   signed statement = body · signature[64]
 *   body             = name LABEL, u8 kind, name cluster, name key, varint count, name host …, ascending, none twice
 *
 * Both sets only grow, and the members depend on the sets alone. So hosts that follow one key and have the same
 * statements have the same members, in whatever order the statements arrived. Members still send each other their own
 * statements that admit or revoke hosts. These no longer decide anything, but they contain names and addresses.
 */

import { badField } from "../bytes.ts";
import { ProtocolError } from "../errors.ts";
import { FieldReader, FieldWriter } from "../wire/fields.ts";
import { HOST_ID_LENGTH_MAX, type HostId, hexOf, SIGNATURE_SIZE, type StatementCrypto } from "./statement.ts";

export type OperatorStatement = {
  readonly kind: "allow" | "revoke";
  readonly cluster: string;
  /** The operator's public key, in the form of a host's id. */
  readonly key: HostId;
  readonly hosts: readonly HostId[];
};

/** One statement names at most this many hosts. `STATEMENTS_MAX` limits the statements of one key. */
export const OPERATOR_HOSTS_MAX = 512;
const STATEMENTS_MAX = 8192;

const LABEL = "sojourn operator statement 1";
const CLUSTER_ID_LENGTH = 64;
const ID_SIZE = 16;
const KIND = { allow: 1, revoke: 2 } as const;

export function encodeOperatorBody({ kind, cluster, key, hosts }: OperatorStatement): Uint8Array {
  const to = new FieldWriter();
  to.name(LABEL, LABEL.length);
  to.member(kind, KIND);
  to.name(cluster, CLUSTER_ID_LENGTH);
  to.name(key, HOST_ID_LENGTH_MAX);
  to.integer(hosts.length);
  for (const host of hosts) to.name(host, HOST_ID_LENGTH_MAX);
  return to.finish();
}

/** Reads a signed statement and checks its signature. Throws ProtocolError if either is wrong. */
export function openOperatorStatement(
  bytes: Uint8Array,
  { verify }: Pick<StatementCrypto, "verify">,
): OperatorStatement {
  const body = bytes.subarray(0, Math.max(0, bytes.length - SIGNATURE_SIZE));
  const from = new FieldReader("operator-statement", body, { vbds: undefined, bitmapBytesMax: 0 });
  if (from.name("label", LABEL.length) !== LABEL)
    throw from.wrong("label", "the record is labelled for another purpose");
  const kind = from.member("kind", KIND);
  const cluster = from.name("cluster", CLUSTER_ID_LENGTH);
  const key = from.name("key", HOST_ID_LENGTH_MAX);
  const count = from.integer("hosts", { min: 1, max: OPERATOR_HOSTS_MAX });
  const hosts = Array.from({ length: count }, () => from.name("host", HOST_ID_LENGTH_MAX));
  from.end();
  if (hosts.some((host, index) => index > 0 && host <= hosts[index - 1]!)) {
    throw from.wrong("hosts", "the hosts are not in ascending order");
  }
  if (!verify(key, body, bytes.subarray(body.length)))
    throw from.wrong("signature", `the record is not signed by ${key}`);
  return { kind, cluster, key, hosts };
}

/** The statements of one operator's key about one cluster. */
export class OperatorList {
  readonly cluster: string;
  readonly key: HostId;
  readonly #crypto: StatementCrypto;
  readonly #statements = new Map<string, Uint8Array>();
  readonly #allowed = new Set<HostId>();
  readonly #revoked = new Set<HostId>();

  constructor({ cluster, key }: { cluster: string; key: HostId }, crypto: StatementCrypto) {
    this.cluster = cluster;
    this.key = key;
    this.#crypto = crypto;
  }

  /** Adds the statements that are valid and new. Never throws because of a peer's input. */
  add(statements: readonly Uint8Array[]): { added: number; refused: readonly string[] } {
    const refused: string[] = [];
    let added = 0;
    for (const bytes of statements) {
      try {
        if (this.#take(bytes)) added += 1;
      } catch (error) {
        if (!(error instanceof ProtocolError)) throw error;
        refused.push(error.message);
      }
    }
    return { added, refused };
  }

  ids(): string[] {
    return [...this.#statements.keys()].sort();
  }

  get(id: string): Uint8Array | undefined {
    return this.#statements.get(id);
  }

  statements(): Uint8Array[] {
    return [...this.#statements.values()];
  }

  allows(host: HostId): boolean {
    return this.#allowed.has(host) && !this.#revoked.has(host);
  }

  revoked(): HostId[] {
    return [...this.#revoked].sort();
  }

  #take(bytes: Uint8Array): boolean {
    const id = hexOf(this.#crypto.hash(bytes.subarray(0, -SIGNATURE_SIZE)).subarray(0, ID_SIZE));
    if (this.#statements.has(id)) return false;
    const { kind, cluster, key, hosts } = openOperatorStatement(bytes, this.#crypto);
    if (cluster !== this.cluster)
      throw badField("operator-statement.cluster", "the record belongs to another cluster");
    if (key !== this.key)
      throw badField("operator-statement.key", `the record is signed with another operator's key, ${key}`);
    if (this.#statements.size >= STATEMENTS_MAX)
      throw badField("operator-statement", "the operator's key has signed too many records");
    for (const host of hosts) (kind === "allow" ? this.#allowed : this.#revoked).add(host);
    // Copy the bytes: `bytes` may be a view of a received frame.
    this.#statements.set(id, new Uint8Array(bytes));
    return true;
  }
}
