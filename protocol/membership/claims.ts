/**
 * Makes and checks the signatures of membership. A host signs the record about itself, and signs its accusations
 * against other hosts. This host believes nothing that it has not verified, and it reports a peer that relays a
 * forged signature.
 */

import { INCARNATION_MAX } from "./limits.ts";
import { accusersOf, digestOf, isGone } from "./member-table.ts";
import type {
  Accusation,
  AccusationKind,
  Digest,
  HostDescription,
  HostId,
  MemberRecord,
  Update,
} from "./messages.ts";
import { type MembershipState, type Stepping, setTimer } from "./state.ts";
import { bornAs, spokenAs } from "./twins.ts";
import { encodeAccusation, recordBytes } from "./wire.ts";

/**
 * Whether the member signed its own record, and the record's version number (`incarnation`, which is based on the time)
 * is not too far in the future. If not, reports `peer`.
 */
export function verified({ context, effects }: Stepping, record: MemberRecord, peer: HostId): boolean {
  const { host, incarnation } = record;
  if (!context.verify(host, recordBytes(record), record.signature)) {
    effects.push({ type: "offence", peer, offence: { kind: "forged", host } });
    return false;
  }
  if (incarnation <= (context.incarnationMax ?? INCARNATION_MAX)) return true;
  effects.push({ type: "offence", peer, offence: { kind: "future-dated", host, incarnation } });
  return false;
}

/**
 * Whether the accuser signed the accusation; if not, reports `peer`. Accusations that this host just made are not
 * checked.
 */
export function proven(
  { state, context, effects }: Stepping,
  accused: MemberRecord,
  by: Accusation,
  peer: HostId,
): boolean {
  if (peer === state.self) return true;
  if (context.verify(by.from, encodeAccusation(accused, by), by.signature)) return true;
  effects.push({ type: "offence", peer, offence: { kind: "forged", host: by.from } });
  return false;
}

export function accusationBy(
  { state, context }: Stepping,
  accused: MemberRecord,
  kind: AccusationKind,
): Accusation {
  const from = state.self;
  return { kind, from, signature: context.sign(encodeAccusation(accused, { kind, from })) };
}

/** Makes and signs this host's own record. */
export function ownUpdate(
  { state, context }: Stepping,
  said: HostDescription & Pick<MemberRecord, "incarnation" | "life" | "state">,
): Update {
  const { name, addresses, freeBytes, domainCount, incarnation, life } = said;
  const record = {
    host: state.self,
    incarnation,
    life,
    state: said.state,
    name,
    addresses,
    freeBytes,
    domainCount,
  };
  const signature = context.sign(recordBytes(record));
  return { record: { ...record, signature }, status: said.state, accusations: [] };
}

type Raise = { description?: HostDescription; state?: "alive" | "left" };

/**
 * Signs a new record of this host and gossips it. Its higher version number (`incarnation`) makes it replace the old
 * one everywhere.
 */
export function raise(stepping: Stepping, { description, state: next }: Raise = {}): void {
  const { state, context } = stepping;
  const { own } = state;
  if (own === undefined) return;
  const higher = Math.max(own.record.incarnation, state.outdoneBy) + 1;
  // Version numbers begin with the time in milliseconds. If this host's clock was ahead before, `higher` is too high
  // for the other hosts to accept. They have then refused the earlier records too, so begin again with the current
  // time.
  const isBelieved = higher <= (context.incarnationMax ?? INCARNATION_MAX);
  const incarnation = isBelieved ? higher : (context.incarnationNow ?? higher);
  // No higher number is left. This cannot happen in practice, because each new record adds only one.
  if (incarnation > INCARNATION_MAX) return;
  state.own = ownUpdate(stepping, {
    ...own.record,
    ...description,
    state: next ?? own.record.state,
    incarnation,
  });
  state.lives = spokenAs(own.record.life, state.lives ?? bornAs(own.record.life));
  // Accusations against this host's earlier record no longer matter.
  state.unrefuted = undefined;
  tellOn(stepping, state.own);
}

/**
 * Answers accusations that this host is suspect or dead: signs a newer record, and sends it at once to the peer that
 * brought them. Does this at most once per `refuteIntervalMs`, so that an accuser cannot make this host flood the
 * others. If the peer believed this host dead, the two hosts also exchange their complete states, because each has
 * missed news.
 */
export function refute(stepping: Stepping, accusations: readonly Accusation[], peer: HostId): void {
  const { state, context, effects } = stepping;
  const restMs = state.refutedAtMs + context.config.refuteIntervalMs - context.nowMs;
  if (restMs > 0) {
    if (state.unrefuted === undefined) setTimer(stepping, "refute", restMs);
    state.unrefuted = { accusations, peer };
    return;
  }
  state.refutedAtMs = context.nowMs;
  state.unrefuted = undefined;
  raise(stepping);
  feel(stepping, 1);
  const { own } = state;
  if (own === undefined) return;
  effects.push({
    type: "refuted",
    incarnation: own.record.incarnation,
    by: accusations.map(({ from }) => from),
  });
  effects.push({ type: "send", to: peer, message: { type: "gossip", updates: [own] } });
  if (accusations.some(({ kind }) => kind === "dead")) compareWith(stepping, peer);
}

/** Answers accusations that had to wait because the last answer was too recent. */
export function refuteTimer(stepping: Stepping): void {
  const { unrefuted } = stepping.state;
  if (unrefuted !== undefined) refute(stepping, unrefuted.accusations, unrefuted.peer);
}

/** Sends `host` a digest of this host's state. If their digests differ, they exchange full states. */
export function compareWith({ state, effects }: Stepping, host: HostId): void {
  effects.push({ type: "send", to: host, message: { type: "compare", digest: stateDigest(state) } });
}

/**
 * Makes this host compare its state with a random member's soon, within one `exchangeIntervalMs`. In a large cluster,
 * the next regular comparison may be several intervals away.
 */
export function hastenExchange(stepping: Stepping): void {
  const { state, context } = stepping;
  const { exchangeIntervalMs } = context.config;
  if (state.exchangeAtMs <= context.nowMs + exchangeIntervalMs) return;
  armExchange(stepping, context.random() * exchangeIntervalMs);
}

export function armExchange(stepping: Stepping, afterMs: number): void {
  stepping.state.exchangeAtMs = stepping.context.nowMs + afterMs;
  setTimer(stepping, "exchange", afterMs);
}

export function stateDigest({ table, own }: MembershipState): Digest {
  const [high, low] = table.digest;
  if (own === undefined || isGone(own.status)) return [high, low];
  const share = digestOf(own);
  return [(high ^ share[0]) >>> 0, (low ^ share[1]) >>> 0];
}

/** Changes this host's own health score by `delta`; a positive `delta` makes it worse. */
export function feel({ state, context }: Stepping, delta: number): void {
  state.awareness = Math.min(context.config.awarenessMax, Math.max(0, state.awareness + delta));
}

/** Lengthens a timeout if this host is unhealthy, because late answers may then be its own fault. */
export function scaled({ awareness }: MembershipState, timeMs: number): number {
  return timeMs * (awareness + 1);
}

export function tellOn(stepping: Stepping, update: Update): void {
  stepping.state.queue.add(update);
  armGossip(stepping);
}

/** Starts the gossip timer if there are updates to send. Without any, no timer runs, so an idle cluster is silent. */
export function armGossip(stepping: Stepping): void {
  const { state, context } = stepping;
  if (state.gossipArmed || state.queue.size === 0) return;
  state.gossipArmed = true;
  setTimer(stepping, "gossip", context.random() * context.config.gossipIntervalMs);
}

export function changed({ effects }: Stepping, update: Update, from: Update["status"] | undefined): void {
  effects.push({
    type: "changed",
    host: update.record.host,
    from,
    to: update.status,
    by: accusersOf(update),
  });
}
