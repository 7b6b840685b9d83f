/**
 * The members of a cluster, computed from a set of signed statements. Hosts with the same statements have the same
 * list, however often and in whatever order the statements arrived (a CRDT: sets only grow, `add` is commutative and
 * idempotent, and the list depends on the set alone).
 *
 *    known    The founder, and every host that a known host has admitted. Only grows. Statements by other hosts are
 *             not kept.
 *    revoked  Every host that a known host has revoked. Only grows: no later statement undoes a revocation, and a
 *             revoked host can only return with a new key.
 *    members  Every host that is not revoked, and that a chain of admissions links to the founder. If a host is
 *             revoked, its admissions count only for the hosts that every revocation of it lists under `keeps`. A host
 *             that loses its chain in this way is not revoked itself: any member may admit it again.
 *
 * Every member may admit and revoke; the list records for ever who did. A statement by an unknown host waits in a
 * small buffer for the admission of that host. If the buffer is full, the statement is dropped, and the next exchange
 * brings it again.
 *
 * If one author makes several statements of one kind about one host, the list keeps only one of them: the renewal
 * with the highest sequence, or, for other kinds, the statement with the lowest id. So an author can store at most
 * one statement of each kind per host. `LIMITS` bounds the totals: once a limit is reached, further statements are
 * refused. Only a member that floods the cluster reaches a limit, and each refusal names that member.
 */

import { badField } from "../bytes.ts";
import { ProtocolError } from "../errors.ts";
import { hostNameOrId } from "../names.ts";
import type { OperatorList } from "./operator.ts";
import {
  type Addresses,
  clusterIdOf,
  type Genesis,
  type HostId,
  openSigned,
  type Revoke,
  type SignedStatement,
  type StatementCrypto,
} from "./statement.ts";

export const LIMITS = {
  knownHosts: 4096,
  /** Limits for the statements of one author: how many are kept, and how many bytes they may take together. */
  authorStatements: 2048,
  authorBytes: 1 << 20,
  statements: 16_384,
  bytes: 16 << 20,
  waiting: 256,
} as const;

export type Member = {
  readonly host: HostId;
  readonly name: string;
  readonly addresses: Addresses;
  /** The member that admitted this host. For the cluster's founder, the founder itself. */
  readonly admittedBy: HostId;
  /** The sequence number of the member's latest `renew` statement; 0 if there is none. */
  readonly sequence: number;
};

export type Revoked = {
  readonly host: HostId;
  readonly name: string;
  readonly by: HostId;
  readonly reason: string;
};

export type AddResult = {
  readonly added: readonly SignedStatement[];
  /** One sentence for each refused statement, with the reason. */
  readonly refused: readonly string[];
  /**
   * How many of the refused statements are invalid in themselves, so that every host refuses them. An honest host
   * never forwards such a statement.
   */
  readonly wrong: number;
};

type Derived = {
  readonly members: ReadonlyMap<HostId, Member>;
  readonly revoked: ReadonlyMap<HostId, Revoked>;
};

type Author = { statements: number; bytes: number };

export class MemberList {
  readonly cluster: string;
  readonly founder: HostId;
  readonly #crypto: StatementCrypto;
  readonly #genesis: SignedStatement & { statement: Genesis };
  /** The stored statements: at most one per author, kind and subject host. */
  readonly #slots = new Map<string, SignedStatement>();
  readonly #byId = new Map<string, SignedStatement>();
  readonly #waiting = new Map<string, SignedStatement>();
  /** The statements that have replaced an earlier one in `#slots`. */
  readonly #repeated = new WeakSet<SignedStatement>();
  readonly #authors = new Map<HostId, Author>();
  readonly #known = new Set<HostId>();
  #bytes = 0;
  #operator: OperatorList | undefined;
  #derived: Derived | undefined;

  /**
   * Begins a list with `genesis`, the signed statement that founded the cluster. Throws ProtocolError if it is no
   * such statement.
   */
  constructor(genesis: Uint8Array, crypto: StatementCrypto) {
    const signed = openSigned(genesis, crypto);
    const { statement } = signed;
    if (statement.kind !== "genesis")
      throw badField("member-statement.kind", "the record is not the founding record of a cluster");
    this.#crypto = crypto;
    this.#genesis = { ...signed, statement };
    this.cluster = clusterIdOf(signed, crypto);
    this.founder = statement.by;
    this.#known.add(statement.by);
    this.#byId.set(signed.id, signed);
  }

  get genesis(): Uint8Array {
    return this.#genesis.bytes;
  }

  /** Adds the statements that are valid and new. Never throws because of a peer's input. */
  add(statements: readonly Uint8Array[]): AddResult {
    const added: SignedStatement[] = [];
    const refused: string[] = [];
    let wrong = 0;
    for (const bytes of statements) {
      let isWrong = true;
      try {
        const signed = this.#open(bytes);
        isWrong = false;
        if (signed !== undefined) added.push(...this.#take(signed));
      } catch (error) {
        if (!(error instanceof ProtocolError)) throw error;
        refused.push(error.message);
        if (isWrong) wrong += 1;
      }
    }
    if (added.length > 0) this.#derived = undefined;
    return { added, refused, wrong };
  }

  /** Whether the statement replaced an earlier one of the same kind, by the same author and about the same host. */
  isRepeated(signed: SignedStatement): boolean {
    return this.#repeated.has(signed);
  }

  members(): ReadonlyMap<HostId, Member> {
    return this.#derive().members;
  }

  revoked(): ReadonlyMap<HostId, Revoked> {
    return this.#derive().revoked;
  }

  /** Returns the former members: the revoked hosts, and those that have lost their chain of admissions. */
  excluded(): HostId[] {
    const others = [...this.#known].filter((host) => !this.members().has(host));
    if (others.length === 0) return [];
    const waiting = new Set(this.unconfirmed().map(({ host }) => host));
    return others.filter((host) => !waiting.has(host));
  }

  /** Returns a statement that revoked `host`, to show to that host; undefined if it was not revoked. */
  revocationOf(host: HostId): Uint8Array | undefined {
    if (!this.revoked().has(host)) return undefined;
    for (const { statement, bytes } of this.#slots.values()) {
      if (statement.kind === "revoke" && statement.host === host) return bytes;
    }
    return undefined;
  }

  /**
   * Lets the operator's signed statements decide membership; with undefined, the members decide. Call this again when
   * `operator` has new statements.
   */
  follow(operator: OperatorList | undefined): void {
    this.#operator = operator;
    this.#derived = undefined;
  }

  /**
   * Returns who would be a member if `host` were revoked and the hosts in `keeps` were allowed to stay. Without
   * `host`, returns who is a member now. Considers only statements of members, not those of an operator. Changes
   * nothing.
   */
  membersWithout(host?: HostId, keeps: readonly HostId[] = []): ReadonlyMap<HostId, Member> {
    const kept = [...this.#slots.values()];
    if (host === undefined) return derive(this.#genesis.statement, kept).members;
    const facts = { cluster: this.cluster, by: this.founder, host, reason: "", keeps };
    const revocation = { id: "", bytes: new Uint8Array(), statement: { kind: "revoke", ...facts } } as const;
    return derive(this.#genesis.statement, [...kept, revocation]).members;
  }

  /**
   * Returns the members that would be excluded together with `host` if it were revoked: those that it admitted,
   * directly or through others.
   */
  admittedUnder(host: HostId): Member[] {
    const [all, left] = [this.membersWithout(), this.membersWithout(host)];
    return [...this.members().values()].filter((member) => {
      return member.host !== host && all.has(member.host) && !left.has(member.host);
    });
  }

  /** Returns the hosts that a member has admitted, but that the operator has not allowed yet. */
  unconfirmed(): Member[] {
    const known = [this.members(), this.revoked()];
    return [...this.membersWithout().values()].filter(({ host }) => !known.some((each) => each.has(host)));
  }

  /** Returns the members that `host` admitted. The user who revokes `host` has to decide which of them may stay. */
  admittedBy(host: HostId): HostId[] {
    const { members } = this.#derive();
    const hosts = new Set<HostId>();
    for (const { statement } of this.#slots.values()) {
      if (statement.kind === "admit" && statement.by === host && members.has(statement.host)) {
        hosts.add(statement.host);
      }
    }
    return [...hosts].sort();
  }

  /** Returns the ids of all stored statements, including the founding one, in ascending order. */
  ids(): string[] {
    return [...this.#byId.keys()].sort();
  }

  get(id: string): Uint8Array | undefined {
    return this.#byId.get(id)?.bytes;
  }

  /**
   * Returns all statements except the genesis (the one that founded the cluster). A host's admission comes before the
   * host's own statements.
   */
  statements(): Uint8Array[] {
    return [...this.#slots.values()].map(({ bytes }) => bytes);
  }

  /** Decodes and verifies a statement. Returns undefined if it is already known; throws if it is invalid. */
  #open(bytes: Uint8Array): SignedStatement | undefined {
    const signed = openSigned(bytes, this.#crypto);
    const { statement, id } = signed;
    if (this.#byId.has(id) || this.#waiting.has(id)) return undefined;
    if (statement.kind === "genesis")
      throw about(statement.by, "this is the founding record of another cluster");
    if (statement.cluster !== this.cluster) throw about(statement.by, "it belongs to another cluster");
    return signed;
  }

  #take(signed: SignedStatement): SignedStatement[] {
    if (!this.#known.has(signed.statement.by)) {
      this.#wait(signed);
      return [];
    }
    if (!this.#place(signed)) return [];
    const taken = [signed];
    const { statement } = signed;
    if (statement.kind !== "admit" || this.#known.has(statement.host)) return taken;
    this.#known.add(statement.host);
    // Statements by the admitted host may have arrived before its admission. They were set aside; take them now.
    for (const waiting of [...this.#waiting.values()]) {
      if (waiting.statement.by !== statement.host || !this.#waiting.delete(waiting.id)) continue;
      taken.push(...this.#take(waiting));
    }
    return taken;
  }

  #wait(signed: SignedStatement): void {
    if (this.#waiting.size >= LIMITS.waiting)
      throw about(
        signed.statement.by,
        "an unknown host signed the record, and too many membership records of unknown hosts are waiting",
      );
    this.#waiting.set(signed.id, signed);
  }

  /**
   * Keeps the statement, in place of another one by the same author about the same thing. Returns false if the other
   * one takes precedence.
   */
  #place(signed: SignedStatement): boolean {
    const { statement, id, bytes } = signed;
    const slot = slotOf(signed);
    const present = this.#slots.get(slot);
    if (present !== undefined && !replaces(signed, present)) return false;
    const author = this.#authors.get(statement.by) ?? { statements: 0, bytes: 0 };
    const grown = {
      statements: author.statements + (present === undefined ? 1 : 0),
      bytes: author.bytes + bytes.length - (present?.bytes.length ?? 0),
    };
    this.#refuseOverLimits(signed, { grown, isNew: present === undefined });
    this.#bytes += grown.bytes - author.bytes;
    this.#authors.set(statement.by, grown);
    if (present !== undefined) {
      this.#byId.delete(present.id);
      this.#repeated.add(signed);
    }
    this.#slots.set(slot, signed);
    this.#byId.set(id, signed);
    return true;
  }

  #refuseOverLimits(
    { statement }: SignedStatement,
    { grown, isNew }: { grown: Author; isNew: boolean },
  ): void {
    const { by } = statement;
    if (grown.statements > LIMITS.authorStatements)
      throw about(by, "too many membership records from this host");
    if (grown.bytes > LIMITS.authorBytes)
      throw about(by, "the membership records from this host are too large");
    if (isNew && this.#byId.size >= LIMITS.statements)
      throw about(by, "the cluster has too many membership records");
    const growth = grown.bytes - (this.#authors.get(by)?.bytes ?? 0);
    if (this.#bytes + growth > LIMITS.bytes)
      throw about(by, "the cluster's membership records are too large");
    const admits = statement.kind === "admit" && !this.#known.has(statement.host);
    if (admits && this.#known.size >= LIMITS.knownHosts) throw about(by, "the cluster has too many hosts");
  }

  #derive(): Derived {
    this.#derived ??= derive(this.#genesis.statement, this.#slots.values(), this.#operator);
    return this.#derived;
  }
}

/**
 * Each host's name and addresses. `from` is the id of the statement that they come from; it is empty for the founder.
 */
type Names = Map<HostId, { name: string; addresses: Addresses; sequence: number; from: string }>;

function derive(genesis: Genesis, kept: Iterable<SignedStatement>, operator?: OperatorList): Derived {
  const names: Names = new Map();
  const admissions = new Map<HostId, { host: HostId; id: string }[]>();
  const revocations = new Map<HostId, { id: string; statement: Revoke }[]>();
  names.set(genesis.by, { name: genesis.name, addresses: genesis.addresses, sequence: 0, from: "" });
  for (const { statement, id } of kept) {
    switch (statement.kind) {
      case "admit": {
        append(admissions, statement.by, { host: statement.host, id });
        const present = names.get(statement.host);
        // Several members may have admitted the same host. Until the host itself states its name and addresses, use
        // those in the admission with the lowest id.
        if (present === undefined || (present.sequence === 0 && id < present.from)) {
          const { name, addresses } = statement;
          names.set(statement.host, { name, addresses, sequence: 0, from: id });
        }
        break;
      }
      case "revoke":
        append(revocations, statement.host, { id, statement });
        break;
      case "renew": {
        const { name, addresses, sequence } = statement;
        names.set(statement.by, { name, addresses, sequence, from: id });
        break;
      }
      case "genesis":
        break;
    }
  }
  const revoked = new Map<HostId, Revoked>();
  for (const [host, all] of revocations) {
    const { by, reason } = all.reduce((first, each) => (each.id < first.id ? each : first)).statement;
    revoked.set(host, { host, name: nameIn(names, host), by, reason });
  }
  const holds = (by: HostId, host: HostId): boolean =>
    revocations.get(by)?.every(({ statement }) => statement.keeps.includes(host)) ?? true;
  const admittedBy = chains(genesis.by, { admissions, holds });
  if (operator !== undefined) {
    return judged(operator, {
      names,
      revoked,
      admittedBy: new Map([...firstAdmissions(admissions), ...admittedBy]),
    });
  }
  const members = new Map<HostId, Member>();
  for (const [host, by] of [...admittedBy].sort(([one], [other]) => (one < other ? -1 : 1))) {
    if (!revoked.has(host)) members.set(host, memberOf(host, { names, by }));
  }
  return { members, revoked };
}

/**
 * Computes the member list of a cluster in which an operator's key decides who is a member. The members' own statements
 * then only supply names and addresses.
 */
function judged(
  operator: OperatorList,
  {
    names,
    revoked,
    admittedBy,
  }: { names: Names; revoked: Derived["revoked"]; admittedBy: ReadonlyMap<HostId, HostId> },
): Derived {
  const allowed = [...names.keys()].sort().filter((host) => operator.allows(host));
  const members = allowed.map((host) => {
    return [host, memberOf(host, { names, by: admittedBy.get(host) ?? host })] as const;
  });
  // A host is revoked if the operator revoked it, or if a member did and the operator does not allow it.
  const out = new Map([...revoked].filter(([host]) => !operator.allows(host)));
  for (const host of operator.revoked()) {
    if (out.has(host)) continue;
    const reason = "the operator revoked it";
    out.set(host, { host, name: nameIn(names, host), by: operator.key, reason });
  }
  return { members: new Map(members), revoked: out };
}

function memberOf(host: HostId, { names, by }: { names: Names; by: HostId }): Member {
  const { addresses, sequence } = names.get(host)!;
  return { host, name: nameIn(names, host), addresses, sequence, admittedBy: by };
}

/** Returns the name under which users see the host. It is the host's id if no statement of a member names the host. */
function nameIn(names: Names, host: HostId): string {
  return hostNameOrId(host, names.get(host)?.name ?? host);
}

/**
 * Finds the hosts that valid chains of admissions link to the founder, and which member admitted each of them. If
 * several did, takes the shortest chain, and in it the admission with the lowest id.
 */
function chains(
  founder: HostId,
  {
    admissions,
    holds,
  }: {
    admissions: ReadonlyMap<HostId, readonly { host: HostId; id: string }[]>;
    holds: (by: HostId, host: HostId) => boolean;
  },
): Map<HostId, HostId> {
  const reached = new Map<HostId, HostId>([[founder, founder]]);
  for (let wave = [founder]; wave.length > 0; ) {
    const links = wave
      .flatMap((by) => (admissions.get(by) ?? []).map((admission) => ({ by, ...admission })))
      .filter(({ by, host }) => !reached.has(host) && holds(by, host))
      .sort((one, other) => (one.id < other.id ? -1 : 1));
    for (const { by, host } of links) if (!reached.has(host)) reached.set(host, by);
    wave = [...new Set(links.map(({ host }) => host))];
  }
  return reached;
}

/**
 * Returns which member admitted each host, even if that admission does not count. If several did, takes the admission
 * with the lowest id.
 */
function firstAdmissions(
  admissions: ReadonlyMap<HostId, readonly { host: HostId; id: string }[]>,
): ReadonlyMap<HostId, HostId> {
  const all = [...admissions].flatMap(([by, links]) => links.map(({ host, id }) => ({ by, host, id })));
  // Sorted by descending id: the map keeps the last entry of each host, which is the one with the lowest id.
  return new Map(all.sort((one, other) => (one.id > other.id ? -1 : 1)).map(({ by, host }) => [host, by]));
}

function append<Item>(lists: Map<HostId, Item[]>, host: HostId, item: Item): void {
  const list = lists.get(host);
  if (list === undefined) lists.set(host, [item]);
  else list.push(item);
}

function slotOf({ statement, id }: SignedStatement): string {
  switch (statement.kind) {
    case "admit":
    case "revoke":
      return `${statement.kind} ${statement.by} ${statement.host}`;
    case "renew":
      return `renew ${statement.by}`;
    case "genesis":
      return `genesis ${id}`;
  }
}

function replaces({ statement, id }: SignedStatement, present: SignedStatement): boolean {
  const other = present.statement;
  if (statement.kind === "renew" && other.kind === "renew" && statement.sequence !== other.sequence) {
    return statement.sequence > other.sequence;
  }
  return id < present.id;
}

function about(by: HostId, reason: string): ProtocolError {
  return badField(`member-statement of ${by}`, reason);
}
