/**
 * Decides how an `Update` about a member changes what this host believes about that member.
 *
 *             ┌──────────── record with a higher incarnation ◀── only its owner can sign one
 *             ▼                                   │
 *    ──▶ alive ──accused──▶ suspect ──time is up, or told so──▶ dead ──forgetAfterMs──▶ tombstone
 *          │                   │
 *          │                   └──accused by others too: the time is up sooner
 *          └──own farewell──▶ left
 *
 * An incarnation is the version number of a host's record of itself. While the incarnation stays the same, a belief
 * only moves to the right in this diagram. An old update has no effect and costs no signature check. Updates that
 * change a belief are passed on.
 *
 * If another host says by gossip that a member is dead, this host believes it. If it says so in an exchange of complete
 * states, the update may be old. The member is then only suspected, so that it can still refute this.
 */

import { accusationBy, changed, hastenExchange, proven, raise, refute, tellOn, verified } from "./claims.ts";
import { ACCUSATIONS_MAX } from "./limits.ts";
import { accusersOf, isGone, type Member, type Suspicion } from "./member-table.ts";
import type { Accusation, HostId, MemberRecord, Update } from "./messages.ts";
import { hostCount, type Stepping, setTimer } from "./state.ts";
import { confirm, newSuspicion } from "./suspicion.ts";
import { areTwins, bornAs, heardOf } from "./twins.ts";

/** How an update about a member reached this host. */
export type Source = {
  readonly peer: HostId;
  /**
   * The update came with another host's complete state, or from before this host's restart. It may be old, so a
   * member that it calls dead is only suspected at first.
   */
  readonly exchange: boolean;
  /** Do not pass the update on to other hosts. */
  readonly quiet?: boolean;
};

/**
 * At most this many suspected members wait for an extra probe. If there are more, something large has failed, and
 * extra probes would not help.
 */
const LOOKS_MAX = 16;

export function believe(stepping: Stepping, update: Update, source: Source): void {
  const { record } = update;
  if (record.host === stepping.state.self) {
    hearAboutUs(stepping, update, source);
    return;
  }
  const member = stepping.state.table.get(record.host);
  if (member === undefined) {
    meet(stepping, update, source);
    return;
  }
  const known = member.update;
  if (known === update || record.incarnation < known.record.incarnation) return;
  if (record.incarnation > known.record.incarnation) {
    if (!verified(stepping, record, source.peer)) return;
    settle(stepping, member, bare(update), source);
  } else if (!isSame(record, known.record)) {
    if (!verified(stepping, record, source.peer)) return;
    contradict(stepping, member, record, source);
  }
  if (update.accusations.length > 0) accuse(stepping, member, update, source);
  else if (source.exchange) tellIfDoubted(stepping, record.host);
}

/**
 * Tells `host` that we believe it suspect or gone, so that it can refute this. Called when `host` speaks to us, or
 * when another host says that it is alive. Does so at most once per probe interval.
 */
export function tellIfDoubted({ state, context, effects }: Stepping, host: HostId): void {
  const doubted = state.table.get(host) ?? state.table.tombstones.get(host);
  if (doubted === undefined || doubted.update.status === "alive") return;
  if (context.nowMs - doubted.toldAtMs < context.config.probeIntervalMs) return;
  doubted.toldAtMs = context.nowMs;
  effects.push({ type: "send", to: host, message: { type: "gossip", updates: [doubted.update] } });
}

/** Marks `member` as suspect, because it did not answer this host's own probe. */
export function suspectOurselves(stepping: Stepping, member: Member): void {
  const { self } = stepping.state;
  suspect(stepping, member, [accusationBy(stepping, member.update.record, "suspect")], {
    peer: self,
    exchange: false,
  });
}

/**
 * Declares a suspected member dead if it did not refute the suspicion in time. If no other host confirmed the
 * suspicion, the fault may be on this host. In that case the member first gets one more warning, and one probe
 * timeout to answer it.
 */
export function suspicionTimer(stepping: Stepping, host: HostId): void {
  const { state, context, effects } = stepping;
  const member = state.table.get(host);
  const suspicion = member?.suspicion;
  if (member === undefined || suspicion === undefined) return;
  if (isCallDue(stepping, suspicion)) {
    suspicion.called = true;
    suspicion.endsAtMs = Math.max(suspicion.endsAtMs, context.nowMs + context.config.probeTimeoutMs);
    effects.push({ type: "send", to: host, message: { type: "gossip", updates: [member.update] } });
  }
  if (context.nowMs < suspicion.endsAtMs) setSuspicionTimer(stepping, host, suspicion);
  else bury(stepping, member, accusationBy(stepping, member.update.record, "dead"));
}

function setSuspicionTimer(stepping: Stepping, host: HostId, suspicion: Suspicion): void {
  const { config, nowMs } = stepping.context;
  const callMs = mayCall(stepping, suspicion) ? config.probeTimeoutMs : 0;
  setTimer(stepping, `suspicion:${host}`, Math.max(0, suspicion.endsAtMs - callMs - nowMs));
}

function isCallDue(stepping: Stepping, suspicion: Suspicion): boolean {
  const { config, nowMs } = stepping.context;
  return mayCall(stepping, suspicion) && nowMs >= suspicion.endsAtMs - config.probeTimeoutMs;
}

function mayCall({ context }: Stepping, { called, confirmations, confirmationsMax }: Suspicion): boolean {
  return context.config.lastCall && !called && (confirmations < confirmationsMax || confirmationsMax === 0);
}

/** Forgets everything about a member that was revoked. */
export function forget(stepping: Stepping, host: HostId): void {
  const { table, queue } = stepping.state;
  const member = table.get(host);
  table.removeTombstone(host);
  queue.delete(host);
  if (member === undefined) return;
  member.suspicion = undefined;
  table.remove(member);
  stepping.effects.push({ type: "changed", host, from: member.update.status, to: undefined, by: [] });
}

/**
 * Forgets members that died long ago, but keeps the proof of their death for a while (a tombstone). Deletes old
 * tombstones.
 */
export function reap(stepping: Stepping): void {
  const { state, context } = stepping;
  const { forgetAfterMs } = context.config;
  for (const member of state.table.gone.values()) {
    if (context.nowMs - member.sinceMs < forgetAfterMs) break;
    entomb(stepping, member);
  }
  for (const [host, { untilMs }] of state.table.tombstones) {
    if (context.nowMs >= untilMs) state.table.removeTombstone(host);
  }
}

function entomb({ state, context, effects }: Stepping, member: Member): void {
  const { tombstoneMs, tombstonesMax } = context.config;
  state.table.remove(member, { tombstoneUntilMs: context.nowMs + tombstoneMs, tombstonesMax });
  state.queue.delete(member.host);
  effects.push({ type: "changed", host: member.host, from: member.update.status, to: undefined, by: [] });
}

/**
 * Adds a host that was unknown here. If the update says that it is dead or has left, that is recorded but not passed
 * on, because other hosts know it already.
 */
function meet(stepping: Stepping, update: Update, source: Source): void {
  const { state, context } = stepping;
  const { host, incarnation } = update.record;
  const tombstone = state.table.tombstones.get(host);
  if (tombstone !== undefined && incarnation <= tombstone.update.record.incarnation) return;
  if (!hasRoom(stepping, update, source) || !verified(stepping, update.record, source.peer)) return;
  if (update.status === "dead") {
    const [accusation] = update.accusations;
    if (accusation === undefined || !proven(stepping, update.record, accusation, source.peer)) return;
    state.table.add(update, context);
    changed(stepping, update, undefined);
    return;
  }
  const plain = bare(update);
  makeRoom(stepping);
  const member = state.table.add(plain, context);
  changed(stepping, plain, undefined);
  if (plain.status === "alive" && source.quiet !== true) tellOn(stepping, plain);
  if (source.quiet !== true && update.accusations.length > 0) accuse(stepping, member, update, source);
}

function hasRoom(
  { state, context, effects }: Stepping,
  { record, status }: Update,
  { peer }: Source,
): boolean {
  const { table } = state;
  if (table.size < context.config.membersMax) return true;
  // The table is full. An old dead entry may be dropped, but only to make room for a live member.
  if (!isGone(status) && table.gone.size > 0) return true;
  if (!isGone(status)) effects.push({ type: "offence", peer, offence: { kind: "flood", host: record.host } });
  return false;
}

function makeRoom(stepping: Stepping): void {
  const { table } = stepping.state;
  if (table.size < stepping.context.config.membersMax) return;
  const [longestGone] = table.gone.values();
  if (longestGone !== undefined) entomb(stepping, longestGone);
}

/** Applies a newer record signed by the member. It replaces all earlier state of that member. */
function settle(stepping: Stepping, member: Member, update: Update, source: Source): void {
  const before = member.update.status;
  member.suspicion = undefined;
  member.lives = heardOf(update.record.life, member.lives, stepping.context.nowMs);
  stepping.state.table.set(member, update, stepping.context);
  changed(stepping, update, before);
  if (source.quiet === true) return;
  tellOn(stepping, update);
  // If one member is back from the dead, others may be too: a network partition may have ended, and the gossip sent
  // during it was lost. So exchange complete states soon.
  if (before === "dead" && update.status === "alive") hastenExchange(stepping);
}

/**
 * Handles two different records of a member with the same version number (incarnation). All hosts keep the same one:
 * the record that says that the member has left, or else the one with the larger signature.
 */
function contradict(stepping: Stepping, member: Member, record: MemberRecord, source: Source): void {
  const { update } = member;
  stepping.effects.push({ type: "offence", peer: record.host, offence: { kind: "contradiction" } });
  if (rank(record) < rank(update.record)) return;
  if (rank(record) === rank(update.record) && compare(record.signature, update.record.signature) < 0) return;
  if (record.state === "left") {
    settle(stepping, member, { record, status: "left", accusations: [] }, source);
    return;
  }
  const next = { ...update, record };
  stepping.state.table.set(member, next, stepping.context);
  changed(stepping, next, next.status);
  tellOn(stepping, next);
}

function accuse(stepping: Stepping, member: Member, update: Update, source: Source): void {
  if (isGone(member.update.status)) return;
  const [first] = update.accusations;
  if (update.status === "dead" && !source.exchange) {
    if (first !== undefined && proven(stepping, member.update.record, first, source.peer))
      bury(stepping, member, first, update);
    return;
  }
  suspect(stepping, member, update.accusations, source, update);
}

/**
 * Marks a member as suspect because of `accusations`, or adds their accusers to an existing suspicion. `whole` is the
 * received update, which is reused if it equals the new belief.
 */
function suspect(
  stepping: Stepping,
  member: Member,
  accusations: readonly Accusation[],
  source: Source,
  whole?: Update,
): void {
  const { state, context } = stepping;
  if (isGone(member.update.status)) return;
  const { record, status: before } = member.update;
  const suspicion = member.suspicion ?? newSuspicion(context.config, hostCount(state), context.nowMs);
  const all = [...member.update.accusations];
  for (const accusation of accusations) {
    const isFirst = all.length === 0;
    if (!isFirst && suspicion.confirmations >= suspicion.confirmationsMax) break;
    if (all.length >= ACCUSATIONS_MAX || all.some(({ from }) => from === accusation.from)) continue;
    if (!proven(stepping, record, accusation, source.peer)) continue;
    all.push(accusation);
    if (!isFirst) confirm(suspicion);
  }
  if (all.length === member.update.accusations.length) return;
  const next =
    whole !== undefined && says(whole, record, all)
      ? whole
      : { record, status: "suspect" as const, accusations: all };
  member.suspicion = suspicion;
  state.table.set(member, next, context);
  setSuspicionTimer(stepping, member.host, suspicion);
  if (before === "alive") {
    changed(stepping, next, before);
    if (source.peer !== state.self) lookOutOfTurn(stepping, member.host);
    // The member may be alive and only cut off from its accusers, so tell it before others believe that it is dead.
    if (source.exchange)
      stepping.effects.push({ type: "send", to: member.host, message: { type: "gossip", updates: [next] } });
  }
  tellOn(stepping, next);
}

function bury(stepping: Stepping, member: Member, accusation: Accusation, whole?: Update): void {
  const { record, status: before } = member.update;
  const update =
    whole !== undefined && isSame(whole.record, record)
      ? whole
      : { record, status: "dead" as const, accusations: [accusation] };
  member.suspicion = undefined;
  stepping.state.table.set(member, update, stepping.context);
  changed(stepping, update, before);
  tellOn(stepping, update);
}

function hearAboutUs(stepping: Stepping, update: Update, { peer, exchange }: Source): void {
  const { state } = stepping;
  const { own } = state;
  if (own === undefined) return;
  if (own.record.incarnation > update.record.incarnation) {
    if (update.accusations.length > 0 && !exchange) correct(stepping, own, peer);
    return;
  }
  if (own.record.incarnation < update.record.incarnation || !isSame(own.record, update.record)) {
    // This daemon did not sign this record: it is from an earlier run of this host, or from a second daemon with the
    // same key.
    if (verified(stepping, update.record, peer)) outdo(stepping, own.record, update.record);
    return;
  }
  if (state.phase !== "running") return;
  const believed = update.accusations.filter((accusation) => proven(stepping, own.record, accusation, peer));
  if (believed.length > 0) refute(stepping, believed, peer);
}

/**
 * Handles a record of this host that this daemon did not sign: signs a new one with a higher version number
 * (`incarnation`). If a second daemon uses the same key, the rate is limited, or the two would outbid each other
 * without pause.
 */
function outdo(stepping: Stepping, own: MemberRecord, { incarnation, life }: MemberRecord): void {
  const { state, context, effects } = stepping;
  const { nowMs, config } = context;
  state.outdoneBy = Math.max(state.outdoneBy, incarnation);
  state.lives = heardOf(life, state.lives ?? bornAs(own.life), nowMs);
  if (!areTwins(state.lives, nowMs)) {
    raise(stepping);
    return;
  }
  effects.push({ type: "twin" });
  if (state.unannounced !== undefined) return;
  const { name, addresses, freeBytes, domainCount } = own;
  state.unannounced = { name, addresses, freeBytes, domainCount };
  setTimer(stepping, "announce", config.announceIntervalMs);
}

/**
 * Sends our record again to a peer that repeats an old accusation, because the peer has missed our answer to it. Does
 * so at most once per probe interval.
 */
function correct({ state, context, effects }: Stepping, own: Update, peer: HostId): void {
  const member = state.table.get(peer);
  if (member === undefined || context.nowMs - member.toldAtMs < context.config.probeIntervalMs) return;
  member.toldAtMs = context.nowMs;
  effects.push({ type: "send", to: peer, message: { type: "gossip", updates: [own] } });
}

/** Returns the update without its accusations, so that only the member's own record remains. */
function bare(update: Update): Update {
  const { record } = update;
  return update.accusations.length === 0 ? update : { record, status: record.state, accusations: [] };
}

/** Whether `update` is a suspicion with exactly this record and these accusers. */
function says(update: Update, record: MemberRecord, accusations: readonly Accusation[]): boolean {
  if (!isSame(update.record, record)) return false;
  if (update.status !== "suspect" || update.accusations.length !== accusations.length) return false;
  const accusers = accusersOf(update);
  return accusations.every(({ from }) => accusers.includes(from));
}

function lookOutOfTurn({ state, context }: Stepping, host: HostId): void {
  const { looks } = state;
  if (looks.length >= LOOKS_MAX || context.random() * hostCount(state) >= context.config.secondLooks) return;
  if (!looks.includes(host)) looks.push(host);
}

/** Whether two records are equal. Signatures are deterministic, so comparing them is enough. */
function isSame(a: MemberRecord, b: MemberRecord): boolean {
  return a === b || compare(a.signature, b.signature) === 0;
}

function rank({ state }: MemberRecord): number {
  return state === "left" ? 1 : 0;
}

function compare(a: Uint8Array, b: Uint8Array): number {
  for (let i = 0; i < a.length; i++) {
    if (a[i] !== b[i]) return a[i]! - b[i]!;
  }
  return 0;
}
