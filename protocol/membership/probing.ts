/**
 * The failure detector: probes one member per interval, first directly, then through other hosts.
 *
 * A probe goes to the member with which this host had no contact for the longest time. A probe is a contact for both
 * hosts. So, for the same number of messages, two hosts have contact twice as often as with SWIM and memberlist,
 * which go through all members in random order. A silent member is probed twice as often as a healthy one.
 *
 *    probe ─ping─▶ answered: well                 │ ping-request, to helpers
 *      │  probeTimeoutMs                          ▼
 *      └──────────▶ asked others ──end of the interval, no ack──▶ suspect
 *
 * A helper that gets no answer from the member reports that (a nack). If a helper does not even report, or if a
 * suspected member turns out to be alive, the fault may be on this host. Its health score then gets worse, and it
 * multiplies all its waiting times by the score + 1.
 */

import { suspectOurselves } from "./beliefs.ts";
import { feel, scaled } from "./claims.ts";
import { SEQUENCE_MAX } from "./limits.ts";
import { isGone, type Member } from "./member-table.ts";
import type { HostId, Update } from "./messages.ts";
import { hostCount, type Probe, type Stepping, setTimer } from "./state.ts";
import { retransmitLimit } from "./update-queue.ts";

/** Most probes that this host makes at a time on behalf of one other host. An honest host asks for one at a time. */
const RELAYS_OF_ONE_MAX = 8;

export function probeTimer(stepping: Stepping): void {
  const { state, context } = stepping;
  judge(stepping);
  setTimer(stepping, "probe", scaled(state, context.config.probeIntervalMs));
  const target = nextLook(stepping) ?? state.table.nextToProbe();
  if (target !== undefined) begin(stepping, target);
}

/** The probed member did not answer in time. Asks other hosts to probe it too. */
export function probeTimeoutTimer(stepping: Stepping): void {
  const { state, context } = stepping;
  const { probe } = state;
  if (probe === undefined || probe.indirect || probe.answered) return;
  const restMs = probe.sentAtMs + probe.timeoutMs - context.nowMs;
  if (restMs > 0) setTimer(stepping, "probe-timeout", restMs);
  else askOthers(stepping, probe);
}

export function unreachable(stepping: Stepping, host: HostId): void {
  const { state, context } = stepping;
  const member = state.table.get(host);
  if (member === undefined || isGone(member.update.status)) return;
  const { probe } = state;
  const isOpen = probe !== undefined && !probe.answered;
  if (isOpen && probe.target === member) {
    if (!probe.indirect) askOthers(stepping, probe);
  } else if (isOpen) {
    if (!state.looks.includes(host)) state.looks.unshift(host);
  } else {
    begin(stepping, member);
    setTimer(stepping, "probe", scaled(state, context.config.probeIntervalMs));
  }
}

export function ping(stepping: Stepping, from: HostId, sequence: number): void {
  stepping.effects.push({
    type: "send",
    to: from,
    message: { type: "ack", sequence, updates: piggyback(stepping) },
  });
}

export function ack(stepping: Stepping, from: HostId, sequence: number): void {
  const { state, context, effects } = stepping;
  const { probe } = state;
  if (probe?.sequence === sequence && !probe.answered) {
    const isDirect = from === probe.target.host;
    if (!isDirect && !probe.helpers.has(from)) return;
    probe.answered = true;
    feel(stepping, -1);
    if (isDirect) probe.target.rttMs = context.nowMs - probe.sentAtMs;
    return;
  }
  const relay = state.relays.get(sequence);
  if (relay?.target !== from) return;
  state.relays.delete(sequence);
  const message = { type: "ack" as const, sequence: relay.sequence, updates: piggyback(stepping) };
  effects.push({ type: "send", to: relay.asker, message });
}

/**
 * Notes that another host, which we asked to probe the member, got no answer either. This shows that our own link to
 * that host works.
 */
export function nack({ state }: Stepping, from: HostId, sequence: number): void {
  const { probe } = state;
  if (probe?.sequence === sequence && probe.helpers.has(from)) probe.helpers.set(from, true);
}

export function pingRequest(
  stepping: Stepping,
  from: HostId,
  request: { sequence: number; target: HostId },
): void {
  const { state, context, effects } = stepping;
  const { sequence, target } = request;
  if (target === state.self) {
    ping(stepping, from, sequence);
    return;
  }
  if (state.relays.size >= context.config.relaysMax) return;
  let ofThisOne = 0;
  for (const { asker } of state.relays.values()) if (asker === from) ofThisOne += 1;
  if (ofThisOne >= RELAYS_OF_ONE_MAX) return;
  if (state.table.get(target) === undefined) {
    effects.push({ type: "send", to: from, message: { type: "nack", sequence } });
    return;
  }
  const relayed = nextSequence(stepping);
  state.relays.set(relayed, { asker: from, sequence, target });
  effects.push({
    type: "send",
    to: target,
    message: { type: "ping", sequence: relayed, updates: piggyback(stepping) },
  });
  setTimer(stepping, `relay:${relayed}`, context.config.nackAfterMs);
}

export function relayTimer({ state, effects }: Stepping, sequence: number): void {
  const relay = state.relays.get(sequence);
  if (relay === undefined) return;
  state.relays.delete(sequence);
  effects.push({ type: "send", to: relay.asker, message: { type: "nack", sequence: relay.sequence } });
}

/** Returns gossip that waits to be sent, so that the caller can add it to another message. */
export function piggyback({ state, context }: Stepping): Update[] {
  const { updatesSizeMax, retransmitMult } = context.config;
  return state.queue.take({
    sizeMax: updatesSizeMax,
    limit: retransmitLimit(retransmitMult, hostCount(state)),
  });
}

function begin(stepping: Stepping, target: Member): void {
  const { state, context, effects } = stepping;
  const { update } = target;
  const probe: Probe = {
    sequence: nextSequence(stepping),
    target,
    incarnation: update.record.incarnation,
    sentAtMs: context.nowMs,
    timeoutMs: scaled(state, context.config.probeTimeoutMs),
    indirect: false,
    helpers: new Map(),
    answered: false,
  };
  state.probe = probe;
  state.table.noteContact(target);
  const updates = piggyback(stepping);
  // A suspected member may be alive. Tell the member about the suspicion with this ping, so that the member can
  // refute the suspicion (Lifeguard's buddy system).
  if (context.config.buddy && update.status === "suspect" && !updates.includes(update))
    updates.unshift(update);
  effects.push({
    type: "send",
    to: target.host,
    message: { type: "ping", sequence: probe.sequence, updates },
  });
  setTimer(stepping, "probe-timeout", probe.timeoutMs);
}

function askOthers(stepping: Stepping, probe: Probe): void {
  const { state, context, effects } = stepping;
  const { host } = probe.target;
  probe.indirect = true;
  const helpers = state.table.pick(context.config.indirectProbes, context.random, (member) => {
    return member.host !== host && member.update.status === "alive";
  });
  for (const helper of helpers) {
    probe.helpers.set(helper.host, false);
    const updates = piggyback(stepping);
    const message = { type: "ping-request" as const, sequence: probe.sequence, target: host, updates };
    effects.push({ type: "send", to: helper.host, message });
  }
}

/**
 * Ends the current probe at the end of its interval. If neither this host nor its helpers got an answer, the member
 * becomes suspect.
 */
function judge(stepping: Stepping): void {
  const { state } = stepping;
  const { probe } = state;
  state.probe = undefined;
  if (probe === undefined || probe.answered) return;
  const { helpers, target, incarnation } = probe;
  let silent = 0;
  for (const answered of helpers.values()) if (!answered) silent += 1;
  feel(stepping, helpers.size > 0 ? silent : 1);
  const { update } = target;
  // Suspect the member only if nothing has changed since the probe began. The member may have refuted an accusation
  // with a newer record, left, or been forgotten.
  const isSame = state.table.get(target.host) === target && update.record.incarnation === incarnation;
  if (isSame && !isGone(update.status)) suspectOurselves(stepping, target);
}

function nextLook({ state }: Stepping): Member | undefined {
  for (let host = state.looks.shift(); host !== undefined; host = state.looks.shift()) {
    const member = state.table.get(host);
    if (member !== undefined && !isGone(member.update.status)) return member;
  }
  return undefined;
}

function nextSequence({ state }: Stepping): number {
  state.sequence = state.sequence >= SEQUENCE_MAX ? 1 : state.sequence + 1;
  return state.sequence;
}
