/**
 * This host's cluster: its members, its secrets and its open invitations. All changes go through this class,
 * one after the other, and each is on the disk before other hosts hear of it. Only changes that shut hosts
 * out do not depend on the disk: see `#enforce`.
 *
 * A host has no cluster until it creates one (`create`) or joins one (`adopt`). Statements from other members
 * (`learnStatements`) are signed; secrets (`learnSecrets`) come only over a member's connection.
 */

import { randomBytes } from "node:crypto";
import { ProtocolError } from "../../../protocol/errors.ts";
import { type Member, MemberList } from "../../../protocol/members/member-list.ts";
import type { OperatorList } from "../../../protocol/members/operator.ts";
import {
  type Addresses,
  hexOf,
  KEEPS_MAX,
  type SignedStatement,
  type Statement,
} from "../../../protocol/members/statement.ts";
import { hostNameOrId } from "../../../protocol/names.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import type { AdmissionSnapshot } from "../../transport/cluster-keys.ts";
import { type ClusterSecret, decodeSecret, SECRET_SIZE, SecretSet } from "../../transport/cluster-secrets.ts";
import type { Identity } from "../../transport/identity.ts";
import { signStatement, statementCrypto } from "../../transport/signing.ts";
import type { AuditLog } from "../audit/audit-log.ts";
import { recordMember } from "../audit/member-changes.ts";
import type { ClusterChange, HeardBy, Learned } from "./cluster-change.ts";
import { readClusterFile } from "./cluster-file.ts";
import { ClusterNotes } from "./cluster-notes.ts";
import { type ClusterState, ClusterWriter } from "./cluster-writer.ts";
import {
  type Invitation,
  invitationId,
  openInvitations,
  usedOnce,
  withInvitation,
  withoutInvitation,
} from "./invitations.ts";
import { readOperator } from "./operator-file.ts";
import { followed, notAllowedYet, refuseUnsigned } from "./operator-rule.ts";
import { formatToken } from "./token.ts";

export const NEW_KEY =
  "stop its daemon, move host.key out of its data folder and join again: that makes a new key";

/** The data that a new member receives from the host that invited it. */
export type Membership = {
  readonly genesis: Uint8Array;
  readonly statements: readonly Uint8Array[];
  readonly secrets: readonly ClusterSecret[];
  /** The statements that the cluster's operator signed. Empty if the cluster has no operator's key. */
  readonly operator: readonly Uint8Array[];
};

export type Described = { readonly name: string; readonly addresses: Addresses };

export type ClusterDeps = {
  file: string;
  identity: Identity;
  clock: Clock;
  log: Log;
  /** The audit log, in which members that other hosts admit or revoke are recorded. */
  audit?: Pick<AuditLog, "add">;
};

export class Cluster {
  readonly #deps: ClusterDeps;
  readonly #notes: ClusterNotes;
  readonly #queue = new SerialQueue();
  readonly #writer: ClusterWriter;
  readonly #listeners = new Set<(change: ClusterChange) => void>();
  #state: ClusterState | undefined;

  private constructor(deps: ClusterDeps, notes: ClusterNotes, state: ClusterState | undefined) {
    this.#deps = deps;
    this.#notes = notes;
    this.#writer = new ClusterWriter({ ...deps, notes, queue: this.#queue });
    this.#state = state;
  }

  /** Reads the cluster's file. Throws CLUSTER_FILE_EXPOSED, CLUSTER_FILE_CORRUPT. */
  static async load(deps: ClusterDeps): Promise<Cluster> {
    const record = await readClusterFile(deps.file);
    const notes = await ClusterNotes.load(deps.file, deps.log);
    if (record === undefined) return new Cluster(deps, notes, undefined);
    try {
      const invitations = record.invitations.map((each) => notes.of(each));
      const { list, secrets } = stateOf(record);
      const operator = await readOperator(deps.file, list.cluster);
      list.follow(operator);
      return new Cluster(deps, notes, { list, secrets, invitations, operator });
    } catch (cause) {
      if (!(cause instanceof ProtocolError)) throw cause;
      throw new NodeError("CLUSTER_FILE_CORRUPT", { file: deps.file, reason: cause.message }, { cause });
    }
  }

  /** The cluster's id; undefined while this host has no cluster. */
  get id(): string | undefined {
    return this.#state?.list.cluster;
  }

  get self(): string {
    return this.#deps.identity.hostId;
  }

  members(): readonly Member[] {
    return [...(this.#state?.list.members().values() ?? [])];
  }

  /** The member list; undefined while this host has no cluster. */
  list():
    | Pick<
        MemberList,
        "ids" | "get" | "revoked" | "revocationOf" | "members" | "admittedUnder" | "unconfirmed"
      >
    | undefined {
    return this.#state?.list;
  }

  /** The operator's signed statements; undefined if this host trusts no operator key. */
  operator(): Pick<OperatorList, "key" | "ids" | "get" | "statements" | "allows"> | undefined {
    return this.#state?.operator;
  }

  secrets(): Pick<SecretSet, "ids" | "get" | "all"> | undefined {
    return this.#state?.secrets;
  }

  /** Calls `listener` after every change of the cluster, once the change is in force. */
  onChange(listener: (change: ClusterChange) => void): void {
    this.#listeners.add(listener);
  }

  /** Resolves when all pending changes are on disk, or the final attempt to write them has failed. */
  readonly close = (): Promise<void> => this.#writer.close();

  /** Which hosts may connect to this one now, and with which keys. */
  admission(): AdmissionSnapshot {
    const state = this.#state;
    if (state === undefined) return { members: [], addresses: [], revoked: [], secrets: [], invitations: [] };
    const members = [...state.list.members().values()];
    return {
      members: members.map(({ host }) => host),
      addresses: members.flatMap(({ addresses: { control, data } }) => [...control, ...data]),
      revoked: [...state.list.revoked().values()].map(({ host, by, reason }) => ({ host, by, reason })),
      excluded: state.list.excluded(),
      secrets: state.secrets.all(),
      invitations: state.invitations,
    };
  }

  /**
   * Creates a cluster with this host alone, and returns true; returns false if this host has a cluster
   * already.
   */
  create(described: Described): Promise<boolean> {
    return this.#queue.run(async () => {
      if (this.#state !== undefined) return false;
      const nonce = randomBytes(16).toString("hex");
      const genesis = await this.#sign({ kind: "genesis", by: this.self, nonce, ...described });
      const list = new MemberList(genesis.bytes, statementCrypto);
      const secrets = new SecretSet([{ epoch: 1, othersEndAtMs: 0, secret: randomBytes(SECRET_SIZE) }]);
      await this.#commit(
        { list, secrets, invitations: [], operator: undefined },
        { news: [], from: undefined, secrets: true },
      );
      return true;
    });
  }

  /**
   * Makes this host a member of the cluster in `given`. If this host has a cluster of its own without other
   * hosts, it gives that one up. Throws CLUSTER_ALREADY, and JOIN_REFUSED when `given` does not list this
   * host as a member.
   */
  adopt(given: Membership, expected: { cluster: string; inviter: string }): Promise<void> {
    return this.#queue.run(async () => {
      this.refuseJoining(expected.cluster);
      const refuse = (reason: string) => new NodeError("JOIN_REFUSED", { host: expected.inviter, reason });
      let state: ClusterState;
      try {
        const { list, secrets } = stateOf(given);
        const operator = followed(given.operator, { cluster: list.cluster, self: this.self });
        operator?.add(given.operator);
        list.follow(operator);
        state = { list, secrets, invitations: [], operator };
      } catch (cause) {
        if (!(cause instanceof ProtocolError)) throw cause;
        throw refuse(`that host's answer is invalid: ${cause.message}`);
      }
      const { list } = state;
      if (list.cluster !== expected.cluster)
        throw refuse("that host belongs to a different cluster than the token");
      if (!list.members().has(expected.inviter))
        throw refuse("that host is not a member of that cluster itself");
      if (!list.members().has(this.self)) throw refuse("that host did not make this host a member");
      if (this.#state?.list.cluster === expected.cluster) {
        list.add(this.#state.list.statements());
        for (const secret of this.#state.secrets.all()) state.secrets.add(secret);
        const { invitations, operator = state.operator } = this.#state;
        list.follow(operator);
        state = { ...state, invitations, operator };
      }
      // Do not send the other members any news about this change: the list came from one of them.
      const operator = state.operator !== undefined;
      await this.#commit(state, { news: [], from: expected.inviter, secrets: true, operator });
    });
  }

  /**
   * Checks whether this host may join `cluster`. Throws CLUSTER_ALREADY when its present cluster has other
   * hosts, and JOIN_REFUSED when `cluster` revoked this host.
   */
  refuseJoining(cluster: string): void {
    const list = this.#state?.list;
    const revoked = list?.cluster === cluster ? list.revoked().get(this.self) : undefined;
    if (revoked !== undefined) {
      const reason = `this host was revoked (${revoked.reason}); ${NEW_KEY}`;
      throw new NodeError("JOIN_REFUSED", { host: revoked.by, reason });
    }
    if (list === undefined || list.cluster === cluster || list.ids().length === 1) return;
    const others = [...list.members().keys()].filter((host) => host !== this.self);
    // This host's own cluster never had other members, so this host may give it up and join another.
    if (others.length === 0 && list.revoked().size === 0) return;
    throw new NodeError("CLUSTER_ALREADY", { cluster: list.cluster, members: others.length + 1 });
  }

  /** The invitations of this host that a host could still use. */
  invitations(): readonly Invitation[] {
    return openInvitations(this.#state?.invitations ?? [], this.#now());
  }

  /** Makes a token that admits `uses` hosts until it expires. Throws CLUSTER_NONE. */
  invite(options: {
    expiresMs: number;
    uses: number;
    addresses: readonly string[];
    madeBy?: string;
    isAdmin?: true;
  }): Promise<{ token: string; id: string; expiresAtMs: number }> {
    return this.#queue.run(async () => {
      const state = this.#needed();
      const madeAtMs = this.#now();
      const secret = randomBytes(SECRET_SIZE);
      const { addresses, madeBy, uses: usesLeft } = options;
      const expiresAtMs = Math.ceil((madeAtMs + options.expiresMs) / 1000) * 1000;
      const by = madeBy === undefined ? {} : { madeBy };
      const admin = options.isAdmin && { isAdmin: options.isAdmin };
      const invitation = { secret, expiresAtMs, usesLeft, madeAtMs, ...by, ...admin };
      const invitations = withInvitation(this.invitations(), invitation);
      await this.#commit({ ...state, invitations }, { news: [], from: undefined, secrets: false });
      const token = {
        cluster: state.list.cluster,
        inviter: this.self,
        expiresAtMs,
        addresses,
        secret,
        ...admin,
      };
      return { token: formatToken(token), id: invitationId(invitation), expiresAtMs };
    });
  }

  /** Withdraws one open invitation, or all. Returns their number. Throws CLUSTER_NONE, USAGE. */
  withdraw(id: string): Promise<number> {
    return this.#queue.run(async () => {
      const state = this.#needed();
      const open = this.invitations();
      const invitations = withoutInvitation(open, id);
      await this.#commit({ ...state, invitations }, { news: [], from: undefined, secrets: false });
      return open.length - invitations.length;
    });
  }

  /**
   * Admits `host`, which holds an invitation, and counts one use of that invitation. Both are safely on the
   * disk when this resolves. Throws JOIN_REFUSED.
   */
  redeem(keyId: Uint8Array, host: string, described: Described): Promise<Membership> {
    return this.#queue.run(async () => {
      const state = this.#needed();
      const { list, secrets } = state;
      const refuse = (reason: string) => new NodeError("JOIN_REFUSED", { host: this.self, reason });
      const open = this.invitations();
      const used = open.find((each) => invitationId(each) === hexOf(keyId));
      if (used === undefined) throw refuse("the token has expired, is used up or was withdrawn");
      const revoked = list.revoked().get(host);
      if (revoked !== undefined) throw refuse(`the host was revoked (${revoked.reason}); ${NEW_KEY}`);
      if (state.operator?.allows(host) === false) throw refuse(notAllowedYet(host));
      const isMember = list.members().has(host);
      const added = isMember ? [] : [await this.#admit(list, host, described)];
      const invitations = usedOnce(open, used);
      await this.#commit({ ...state, invitations }, { news: added, from: host, secrets: false });
      const operator = state.operator?.statements() ?? [];
      return { genesis: list.genesis, statements: list.statements(), secrets: secrets.all(), operator };
    });
  }

  /** When this host heard that `host` had been admitted; undefined if it has no note of that time. */
  heardAtMs(host: string): number | undefined {
    return this.#notes.heardAtMs(host);
  }

  /**
   * Revokes a host for ever. The hosts that the revoked host admitted stay members, unless `withAdmitted` is set.
   * Throws CLUSTER_NONE, HOST_UNKNOWN, and USAGE when that would revoke this host, too. After STORAGE_FAILED the
   * host is revoked all the same.
   */
  revoke(
    host: string,
    options: { reason: string; withAdmitted: boolean; signed?: readonly Uint8Array[] },
  ): Promise<void> {
    return this.#queue.run(async () => {
      const state = this.#needed();
      const { list, operator } = state;
      if (list.revoked().has(host)) return;
      if (!list.members().has(host)) throw new NodeError("HOST_UNKNOWN", { query: host });
      const keeps = options.withAdmitted ? [] : list.admittedBy(host).slice(0, KEEPS_MAX);
      if (operator !== undefined) refuseUnsigned(operator, { host, self: this.self }, options.signed);
      else if (host !== this.self && !list.membersWithout(host, keeps).has(this.self)) {
        const reason =
          "that host admitted this one, which would be revoked too: revoke it with --only, and without --with-admitted";
        throw new NodeError("USAGE", { reason });
      }
      const { cluster } = list;
      const { reason } = options;
      const signed = await this.#sign({ kind: "revoke", cluster, by: this.self, host, reason, keeps });
      list.add([signed.bytes]);
      const isOperated = operator !== undefined && operator.add(options.signed ?? []).added > 0;
      list.follow(operator);
      const change = { news: [signed.bytes], from: undefined, secrets: false, operator: isOperated };
      const failure = await this.#enforce(state, change);
      if (failure !== undefined) throw failure;
    });
  }

  /**
   * Trusts an operator key, or adds statements signed with it. The first key that admits this host is accepted, from a
   * member or a user. After that, other keys are refused unless a user sets `replace`.
   */
  operate(
    statements: readonly Uint8Array[],
    { from, replace = false }: { from?: string; replace?: boolean },
  ): Promise<{ refused: readonly string[] }> {
    return this.#queue.run(async () => {
      const state = this.#needed();
      const kept = replace ? undefined : state.operator;
      const operator = kept ?? followed(statements, { cluster: state.list.cluster, self: this.self });
      if (operator === undefined)
        return { refused: ["this host has not been allowed with the operator's key"] };
      const { added, refused } = operator.add(statements);
      if (added === 0) return { refused };
      if (kept === undefined)
        this.#deps.log.warn("from now on, only the operator's key can admit and revoke hosts", {
          key: operator.key,
          from,
        });
      state.list.follow(operator);
      const change = { news: [], from, secrets: false, operator: true };
      const failure = await this.#enforce({ ...state, operator }, change);
      if (failure !== undefined && from === undefined) throw failure;
      return { refused };
    });
  }

  /**
   * Makes a new cluster secret, which hosts need to connect to each other. The older secrets stay valid for
   * `overlapMs`. Throws CLUSTER_NONE.
   */
  rotateSecret(overlapMs: number): Promise<{ epoch: number; othersEndAtMs: number }> {
    return this.#queue.run(async () => {
      const state = this.#needed();
      const next = state.secrets.next(randomBytes(SECRET_SIZE), Math.ceil(this.#now() + overlapMs));
      state.secrets.add(next);
      const failure = await this.#enforce(state, { news: [], from: undefined, secrets: true });
      if (failure !== undefined) throw failure;
      return { epoch: next.epoch, othersEndAtMs: next.othersEndAtMs };
    });
  }

  /** Publishes this host's name and addresses if they differ from those in the member list. */
  renew({ name, addresses }: Described): Promise<void> {
    return this.#queue.run(async () => {
      const { list } = this.#state ?? {};
      const listed = list?.members().get(this.self);
      if (this.#state === undefined || list === undefined || listed === undefined) return;
      const said = { name: listed.name, addresses: listed.addresses };
      // If a name could be mistaken for an id or a command, the list shows the host's id instead. So compare that form.
      const shown = { name: hostNameOrId(this.self, name), addresses };
      if (JSON.stringify(said) === JSON.stringify(shown)) return;
      const facts = { cluster: list.cluster, by: this.self, sequence: listed.sequence + 1 };
      const { bytes } = await this.#sign({ kind: "renew", ...facts, name, addresses });
      const { refused } = list.add([bytes]);
      if (refused.length > 0) {
        this.#deps.log.warn("this host's addresses could not be added to the member list", {
          reason: refused[0],
        });
        return;
      }
      await this.#commit(this.#state, { news: [bytes], from: undefined, secrets: false });
    });
  }

  /**
   * Checks and stores signed statements that another member sent. Returns how many were new, and how many were so
   * wrong that no honest host would send them.
   */
  learnStatements(
    items: readonly Uint8Array[],
    { from, by }: { from: string; by: HeardBy },
  ): Promise<Learned> {
    return this.#queue.run(async () => {
      const state = this.#state;
      if (state === undefined) return { added: 0, refused: [], wrong: 0 };
      const { added, refused, wrong } = state.list.add(items);
      if (added.length > 0) {
        for (const signed of added) {
          logStatement(this.#deps.log, signed.statement, { ...state, self: this.self, from });
          recordMember(this.#deps.audit, signed, { from, list: state.list });
        }
        // Gossip a revocation at once, also if this host found it when it compared its list with another member's.
        // Otherwise the other members would learn of it only at their next comparison.
        const urgent = by === "gossip" ? [] : added.filter(({ statement }) => statement.kind === "revoke");
        await this.#enforce(state, { news: urgent.map(({ bytes }) => bytes), from, secrets: false });
      }
      return { added: added.length, refused, wrong };
    });
  }

  learnSecrets(items: readonly Uint8Array[], from: string): Promise<{ refused: readonly string[] }> {
    return this.#queue.run(async () => {
      const state = this.#state;
      const refused: string[] = [];
      if (state === undefined) return { refused };
      let news = 0;
      for (const item of items) {
        try {
          if (state.secrets.add(decodeSecret(item))) news += 1;
        } catch (error) {
          if (!(error instanceof ProtocolError)) throw error;
          refused.push(error.message);
        }
      }
      if (news > 0) {
        this.#deps.log.info("the cluster's secret was rotated", {
          from,
          epoch: state.secrets.all()[0]?.epoch,
        });
        await this.#enforce(state, { news: [], from, secrets: true });
      }
      return { refused };
    });
  }

  async #admit(list: MemberList, host: string, { name, addresses }: Described): Promise<Uint8Array> {
    const nonce = randomBytes(16).toString("hex");
    const { cluster } = list;
    const signed = await this.#sign({ kind: "admit", cluster, by: this.self, host, nonce, name, addresses });
    const { refused } = list.add([signed.bytes]);
    if (!list.members().has(host)) {
      throw new NodeError("JOIN_REFUSED", {
        host: this.self,
        reason: refused[0] ?? "the member list is full",
      });
    }
    return signed.bytes;
  }

  #sign(statement: Statement): Promise<SignedStatement> {
    return signStatement(this.#deps.identity.privateKey, statement);
  }

  #needed(): ClusterState {
    if (this.#state === undefined) throw new NodeError("CLUSTER_NONE", {});
    return this.#state;
  }

  async #commit(state: ClusterState, change: ClusterChange): Promise<void> {
    await this.#writer.write(state, change);
    this.#apply(state, change);
  }

  /**
   * Like `#commit`, but the change takes effect even if it cannot be written yet: a full disk must not let a revoked
   * host in. Returns the write's error, which is logged already.
   */
  async #enforce(state: ClusterState, change: ClusterChange): Promise<NodeError | undefined> {
    const failure = await this.#writer.writeOrRetry(state, change);
    this.#apply(state, change);
    return failure;
  }

  #apply(state: ClusterState, change: ClusterChange): void {
    this.#state = state;
    for (const listener of this.#listeners) listener(change);
  }

  #now(): number {
    return this.#deps.clock.wallMs();
  }
}

/** Decodes and checks a member list and secrets from another host. Throws ProtocolError. */
function stateOf(given: Omit<Membership, "operator">): { list: MemberList; secrets: SecretSet } {
  const list = new MemberList(given.genesis, statementCrypto);
  list.add(given.statements);
  return { list, secrets: new SecretSet(given.secrets) };
}

/** Logs the members' signed statements: which host was admitted, and which was revoked. */
function logStatement(
  log: Log,
  statement: Statement,
  { list, self, from }: { list: Pick<MemberList, "revoked">; self: string; from: string },
): void {
  if (statement.kind === "admit") {
    const { host, name, by } = statement;
    log.info("a host was admitted", { member: host, name, by, from });
  }
  if (statement.kind !== "revoke") return;
  const fields = { member: statement.host, by: statement.by, reason: statement.reason, from };
  if (!list.revoked().has(statement.host))
    log.warn(
      "a member's revocation of a host is ignored, because the operator's key has not signed it",
      fields,
    );
  else if (statement.host === self)
    log.error("this host was revoked: other hosts no longer accept its connections", fields);
  else log.warn("a host was revoked", fields);
}
