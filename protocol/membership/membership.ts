/**
 * Decides which hosts are members of the cluster and alive. Uses the published algorithms SWIM and Lifeguard, like
 * HashiCorp's library memberlist.
 *
 *   idle ──start──▶ running ──leave──▶ leaving ──told, or leaveTimeoutMs──▶ idle
 *
 * Each host probes one member a second. A member that does not answer, directly or through other hosts, is suspected;
 * a suspect that does not refute in time is declared dead. Changes are gossiped to a few random members, which pass
 * them on. `beliefs.ts` has the transitions of a member, `probing.ts` the failure detector, `exchange.ts` the repair
 * of lost gossip.
 *
 * Invariants: a host believes only records signed by their owner and accusations signed by the accuser; only a host
 * itself raises its incarnation (the version number of its record); within an incarnation, a member's status never
 * goes back; two hosts that can reach each other agree in the end; a peer cannot make this host store or send without
 * limit.
 *
 * `step` does no I/O, reads no clock and owns its state, which it mutates in place. Messages arrive decoded and
 * within their limits. The driver performs the effects in order; a `send` may be lost and is never waited for.
 */

import { assert, unreachable as impossible } from "../errors.ts";
import { believe, forget, suspicionTimer, tellIfDoubted } from "./beliefs.ts";
import { armExchange, armGossip, compareWith, ownUpdate, raise, refuteTimer } from "./claims.ts";
import { checkConfig, type MembershipConfig } from "./config.ts";
import { compare, exchangeTimer, join, joinTimer, receiveState, reconnectTimer } from "./exchange.ts";
import { MemberTable } from "./member-table.ts";
import type { HostDescription, HostId, MembershipMessage, Update } from "./messages.ts";
import {
  ack,
  nack,
  piggyback,
  ping,
  pingRequest,
  probeTimeoutTimer,
  probeTimer,
  relayTimer,
  unreachable,
} from "./probing.ts";
import {
  type MembershipContext,
  type MembershipEvent,
  type MembershipState,
  type MembershipStep,
  type MembershipTimer,
  type Stepping,
  setTimer,
} from "./state.ts";
import { UpdateQueue } from "./update-queue.ts";

export type * from "./state.ts";

export function initial({ self, config }: { self: HostId; config: MembershipConfig }): MembershipState {
  checkConfig(config);
  return {
    self,
    phase: "idle",
    own: undefined,
    lives: undefined,
    outdoneBy: 0,
    table: new MemberTable(),
    queue: new UpdateQueue(),
    gossipArmed: false,
    awareness: 0,
    sequence: 0,
    probe: undefined,
    looks: [],
    relays: new Map(),
    seeds: [],
    joinRetryMs: config.joinRetryMs,
    exchangeAtMs: Number.POSITIVE_INFINITY,
    refutedAtMs: Number.NEGATIVE_INFINITY,
    unrefuted: undefined,
    announcedAtMs: Number.NEGATIVE_INFINITY,
    unannounced: undefined,
  };
}

export function step(
  state: MembershipState,
  event: MembershipEvent,
  context: MembershipContext,
): MembershipStep {
  const stepping: Stepping = { state, context, effects: [] };
  if (event.type === "start") start(stepping, event);
  else if (state.phase !== "idle") run(stepping, event);
  return [state, stepping.effects];
}

/** All members as this host would report them, itself first. Used for display, and stored for `restore`. */
export function members({ own, table }: MembershipState): Update[] {
  const others = [...table.members()].map(({ update }) => update);
  return own === undefined ? others : [own, ...others];
}

function run(stepping: Stepping, event: Exclude<MembershipEvent, { type: "start" }>): void {
  const { state } = stepping;
  switch (event.type) {
    case "received":
      received(stepping, event.from, event.message);
      return;
    case "timer-fired":
      timerFired(stepping, event.timer);
      return;
    case "restore":
      restore(stepping, event.updates);
      return;
    case "join":
      join(stepping, event.seeds);
      return;
    case "connected":
      compareWith(stepping, event.host);
      return;
    case "unreachable":
      if (state.phase === "running") unreachable(stepping, event.host);
      return;
    case "announce":
      announce(stepping, event.description);
      return;
    case "leave":
      leave(stepping);
      return;
    case "remove":
      forget(stepping, event.host);
      return;
    default:
      impossible(event);
  }
}

function received(stepping: Stepping, from: HostId, message: MembershipMessage): void {
  if (from === stepping.state.self) return;
  const sender = stepping.state.table.get(from);
  if (sender !== undefined) stepping.state.table.noteContact(sender);
  if (message.type === "state") receiveState(stepping, from, message);
  else if ("updates" in message) {
    for (const update of message.updates) believe(stepping, update, { peer: from, exchange: false });
  }
  tellIfDoubted(stepping, from);
  switch (message.type) {
    case "ping":
      ping(stepping, from, message.sequence);
      return;
    case "ack":
      ack(stepping, from, message.sequence);
      return;
    case "ping-request":
      pingRequest(stepping, from, message);
      return;
    case "nack":
      nack(stepping, from, message.sequence);
      return;
    case "compare":
      compare(stepping, from, message.digest);
      return;
    case "gossip":
    case "state":
      return;
    default:
      impossible(message);
  }
}

function timerFired(stepping: Stepping, timer: MembershipTimer): void {
  const { state } = stepping;
  const isRunning = state.phase === "running";
  switch (timer) {
    case "gossip":
      gossipTimer(stepping);
      return;
    case "leave":
      if (state.phase === "leaving") gone(stepping);
      return;
    case "probe":
      if (isRunning) probeTimer(stepping);
      return;
    case "probe-timeout":
      if (isRunning) probeTimeoutTimer(stepping);
      return;
    case "exchange":
      if (isRunning) exchangeTimer(stepping);
      return;
    case "reconnect":
      if (isRunning) reconnectTimer(stepping);
      return;
    case "join":
      if (isRunning) joinTimer(stepping);
      return;
    case "refute":
      if (isRunning) refuteTimer(stepping);
      return;
    case "announce":
      if (isRunning) announceTimer(stepping);
      return;
  }
  const [kind, subject] = cut(timer);
  if (kind === "relay") relayTimer(stepping, Number(subject));
  else if (isRunning) suspicionTimer(stepping, subject);
}

/**
 * Starts membership. Each timer fires first at a random time within its interval, so that hosts started together do
 * not all send at once.
 */
function start(
  stepping: Stepping,
  { incarnation, life, description }: Extract<MembershipEvent, { type: "start" }>,
): void {
  const { state, context } = stepping;
  assert(state.phase === "idle", "membership is started once");
  const { config, random } = context;
  const former = state.own?.record.incarnation ?? -1;
  state.phase = "running";
  state.own = ownUpdate(stepping, {
    ...description,
    incarnation: Math.max(incarnation, former + 1),
    life,
    state: "alive",
  });
  state.announcedAtMs = context.nowMs;
  state.queue.add(state.own);
  state.gossipArmed = false;
  armGossip(stepping);
  setTimer(stepping, "probe", random() * config.probeIntervalMs);
  armExchange(stepping, random() * config.exchangeIntervalMs);
  setTimer(stepping, "reconnect", random() * config.reconnectIntervalMs);
}

function restore(stepping: Stepping, updates: readonly Update[]): void {
  const { self } = stepping.state;
  for (const update of updates) {
    if (update.record.host !== self) believe(stepping, update, { peer: "", exchange: true, quiet: true });
  }
}

function announce(stepping: Stepping, description: HostDescription): void {
  const { state, context } = stepping;
  if (state.phase !== "running") return;
  const restMs = state.announcedAtMs + context.config.announceIntervalMs - context.nowMs;
  if (restMs <= 0) {
    state.announcedAtMs = context.nowMs;
    raise(stepping, { description });
    return;
  }
  if (state.unannounced === undefined) setTimer(stepping, "announce", restMs);
  state.unannounced = description;
}

function announceTimer(stepping: Stepping): void {
  const description = stepping.state.unannounced;
  stepping.state.unannounced = undefined;
  if (description !== undefined) announce(stepping, description);
}

/** Announces that this host leaves, and waits until the announcement was sent often enough to reach all members. */
function leave(stepping: Stepping): void {
  const { state, context } = stepping;
  if (state.phase !== "running") return;
  state.phase = "leaving";
  state.probe = undefined;
  raise(stepping, { state: "left" });
  if (state.table.active.length === 0) {
    gone(stepping);
    return;
  }
  setTimer(stepping, "leave", context.config.leaveTimeoutMs);
}

function gone(stepping: Stepping): void {
  stepping.state.phase = "idle";
  stepping.effects.push({ type: "left" });
}

function gossipTimer(stepping: Stepping): void {
  const { state, context, effects } = stepping;
  const { config, nowMs, random } = context;
  state.gossipArmed = false;
  const targets = state.table.pickForGossip(config.gossipHosts, random, nowMs - config.gossipToTheDeadMs);
  for (const { host } of targets) {
    const updates = piggyback(stepping);
    if (updates.length > 0) effects.push({ type: "send", to: host, message: { type: "gossip", updates } });
  }
  if (state.phase === "leaving" && state.own !== undefined && !state.queue.has(state.own)) {
    gone(stepping);
    return;
  }
  // If there is no member to send to, the updates wait until there is one.
  if (state.queue.size === 0 || targets.length === 0) return;
  state.gossipArmed = true;
  setTimer(stepping, "gossip", config.gossipIntervalMs);
}

function cut(timer: `relay:${number}` | `suspicion:${HostId}`): [kind: string, subject: string] {
  const at = timer.indexOf(":");
  return [timer.slice(0, at), timer.slice(at + 1)];
}
