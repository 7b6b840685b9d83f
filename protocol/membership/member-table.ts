/**
 * The members as this host believes them, arranged so that common lookups need no search: which member to probe next,
 * which to send gossip to, which died long ago. This host itself is not in the table.
 *
 * `active` holds alive and suspect members, `gone` dead and left ones. After a member is forgotten, a tombstone keeps
 * the proof of its end, so that old updates cannot revive it.
 */

import type { Accusation, Digest, HostId, MemberStatus, Update } from "./messages.ts";
import { bornAs, type Lives } from "./twins.ts";

/** Returns a random number from 0 up to, but not including, 1. */
export type Random = () => number;

export type Member = {
  readonly host: HostId;
  /** The member's status and its proof: the member's newest record, and the accusations that led to this status. */
  update: Update;
  lives: Lives;
  /** When this status began, by our clock. */
  sinceMs: number;
  suspicion: Suspicion | undefined;
  /** Round-trip time of the last direct probe that the member answered. */
  rttMs: number | undefined;
  /** When we last corrected this member: told it that it is suspected or believed dead, or sent it our newest record. */
  toldAtMs: number;
  /** When we last sent this member our whole state. */
  answeredAtMs: number;
  /**
   * Higher if we had contact more recently (a message from the member, or a probe of it). The member with the lowest
   * number is probed next.
   */
  contact: number;
  /** The member's index in `active`; -1 if it is dead or has left. */
  place: number;
};

export type Suspicion = {
  readonly startedAtMs: number;
  readonly minMs: number;
  readonly maxMs: number;
  /** After this many confirmations by other hosts, the suspicion lasts only `minMs`. */
  readonly confirmationsMax: number;
  confirmations: number;
  endsAtMs: number;
  /** Whether the suspected member got its last warning. */
  called: boolean;
};

export type Tombstone = { readonly update: Update; readonly untilMs: number; toldAtMs: number };

export class MemberTable {
  readonly #members = new Map<HostId, Member>();
  readonly #gone = new Map<HostId, Member>();
  readonly #tombstones = new Map<HostId, Tombstone>();
  readonly #active: Member[] = [];
  /**
   * Members that died less than `gossipToTheDeadMs` ago and still get gossip. Also has some that died earlier or are
   * alive again, until `pickForGossip` removes them.
   */
  #recentlyDead: Member[] = [];
  #contacts = 0;
  #firstTurn = 0;
  #digest: [number, number] = [0, 0];

  get size(): number {
    return this.#members.size;
  }

  get active(): readonly Member[] {
    return this.#active;
  }

  /** Dead and left members, in the order in which they died or left. */
  get gone(): ReadonlyMap<HostId, Member> {
    return this.#gone;
  }

  get tombstones(): ReadonlyMap<HostId, Tombstone> {
    return this.#tombstones;
  }

  get digest(): Digest {
    return this.#digest;
  }

  get(host: HostId): Member | undefined {
    return this.#members.get(host);
  }

  members(): IterableIterator<Member> {
    return this.#members.values();
  }

  /**
   * Adds a new member at a random place in the order of probes. Other hosts learn of it at the same time, and should
   * not all probe it at once.
   */
  add(update: Update, { nowMs, random }: { nowMs: number; random: Random }): Member {
    const member: Member = {
      host: update.record.host,
      update,
      lives: bornAs(update.record.life),
      sinceMs: nowMs,
      suspicion: undefined,
      rttMs: undefined,
      toldAtMs: Number.NEGATIVE_INFINITY,
      answeredAtMs: Number.NEGATIVE_INFINITY,
      contact: this.#randomTurn(random),
      place: -1,
    };
    this.#members.set(member.host, member);
    this.#tombstones.delete(member.host);
    this.#arrange(member);
    this.#toggleInDigest(update);
    return member;
  }

  /** Replaces what is believed of a member. */
  set(member: Member, update: Update, { nowMs }: { nowMs: number }): void {
    const before = member.update;
    this.#toggleInDigest(before);
    member.update = update;
    this.#toggleInDigest(update);
    if (update.status === before.status) return;
    member.sinceMs = nowMs;
    this.#arrange(member);
    if (update.status === "dead") this.#recentlyDead.push(member);
  }

  /** Forgets a member. With `tombstoneUntilMs`, keeps a tombstone until then. */
  remove(member: Member, options: { tombstoneUntilMs?: number; tombstonesMax?: number } = {}): void {
    const { tombstoneUntilMs, tombstonesMax = 0 } = options;
    this.#members.delete(member.host);
    this.#gone.delete(member.host);
    this.#toggleInDigest(member.update);
    if (member.place >= 0) this.#deactivate(member);
    if (tombstoneUntilMs === undefined || tombstonesMax === 0) return;
    if (this.#tombstones.size >= tombstonesMax) {
      const [oldest] = this.#tombstones.keys();
      this.#tombstones.delete(oldest!);
    }
    const toldAtMs = Number.NEGATIVE_INFINITY;
    this.#tombstones.set(member.host, { update: member.update, untilMs: tombstoneUntilMs, toldAtMs });
  }

  removeTombstone(host: HostId): void {
    this.#tombstones.delete(host);
  }

  /** Call this when the member spoke to us or is probed. It then goes to the end of the order of probes. */
  noteContact(member: Member): void {
    member.contact = ++this.#contacts;
  }

  /** Returns the active member with which we had no contact for the longest time. */
  nextToProbe(): Member | undefined {
    let next = this.#active[0];
    for (const member of this.#active) if (member.contact < next!.contact) next = member;
    return next;
  }

  /** Returns up to `count` different random members that are alive or suspected, and for which `accepts` is true. */
  pick(count: number, random: Random, accepts: (member: Member) => boolean): Member[] {
    return pickFrom(this.#active.length, (index) => this.#active[index]!, { count, random, accepts });
  }

  /** Returns up to `count` random members to gossip to: active ones, and those that died after `deadSinceMs`. */
  pickForGossip(count: number, random: Random, deadSinceMs: number): Member[] {
    const isRecent = (member: Member): boolean =>
      member.update.status === "dead" &&
      member.sinceMs >= deadSinceMs &&
      this.#members.get(member.host) === member;
    if (this.#recentlyDead.length > 0) this.#recentlyDead = [...new Set(this.#recentlyDead)].filter(isRecent);
    const dead = this.#recentlyDead;
    const active = this.#active;
    const at = (index: number): Member => active[index] ?? dead[index - active.length]!;
    return pickFrom(active.length + dead.length, at, { count, random, accepts: () => true });
  }

  /**
   * Gives a new member the probe position of a random member, which moves to the front. Otherwise hosts that learned of
   * the members in the same order would all probe the same one at the same time.
   */
  #randomTurn(random: Random): number {
    const displaced = this.#active[Math.floor(random() * (this.#active.length + 1))];
    const first = --this.#firstTurn;
    if (displaced === undefined) return first;
    const { contact } = displaced;
    displaced.contact = first;
    return contact;
  }

  #arrange(member: Member): void {
    if (isGone(member.update.status)) {
      if (member.place >= 0) this.#deactivate(member);
      // Delete the member from the map first. It is then added at the end, after the members that died or left
      // earlier.
      this.#gone.delete(member.host);
      this.#gone.set(member.host, member);
      return;
    }
    if (member.place >= 0) return;
    this.#gone.delete(member.host);
    member.place = this.#active.push(member) - 1;
  }

  #deactivate(member: Member): void {
    const last = this.#active.pop()!;
    if (last !== member) {
      this.#active[member.place] = last;
      last.place = member.place;
    }
    member.place = -1;
  }

  /**
   * Adds an update to the digest of this host's state, or removes it if the digest contains it already. The order of
   * the updates does not matter, because they are combined by exclusive or. Members that are dead or have left do not
   * count.
   */
  #toggleInDigest(update: Update): void {
    if (isGone(update.status)) return;
    const [high, low] = digestOf(update);
    this.#digest = [(this.#digest[0] ^ high) >>> 0, (this.#digest[1] ^ low) >>> 0];
  }
}

/**
 * Returns what one member's record adds to the digest of a host's state: the first bytes of the record's signature,
 * which change whenever the record changes. Different states do not get the same digest by accident, but an attacker
 * could achieve that.
 */
export function digestOf({ record: { signature: s } }: Update): Digest {
  const high = (s[0]! << 24) | (s[1]! << 16) | (s[2]! << 8) | s[3]!;
  const low = (s[4]! << 24) | (s[5]! << 16) | (s[6]! << 8) | s[7]!;
  return [high >>> 0, low >>> 0];
}

type Pick = { count: number; random: Random; accepts: (member: Member) => boolean };

/** Picks up to `count` distinct random members that pass `accepts`. Usually examines only a few. */
function pickFrom(size: number, at: (index: number) => Member, { count, random, accepts }: Pick): Member[] {
  const picked: Member[] = [];
  const swapped = new Map<number, number>();
  for (let i = 0; i < size && picked.length < count; i++) {
    const j = i + Math.floor(random() * (size - i));
    const member = at(swapped.get(j) ?? j);
    swapped.set(j, swapped.get(i) ?? i);
    if (accepts(member)) picked.push(member);
  }
  return picked;
}

/** Returns the hosts that suspect the member or declared it dead. */
export function accusersOf({ accusations }: Update): readonly HostId[] {
  return accusations.map(({ from }: Accusation) => from);
}

export function isGone(status: MemberStatus): boolean {
  return status === "dead" || status === "left";
}
