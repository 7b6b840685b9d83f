/**
 * Exchanges of whole states: when joining, on every new connection, with a random member now and then, and with dead
 * members.
 *
 *   A ──compare──▶ B   equal digests: nothing to do
 *   A ◀──state──── B   wants an answer
 *   A ───state───▶ B
 *
 * Exchanges with dead members heal partitions: a member that is alive hears that it was declared dead, and refutes
 * it.
 */

import { backOffMs } from "../back-off.ts";
import { believe, reap } from "./beliefs.ts";
import { armExchange, compareWith, stateDigest } from "./claims.ts";
import { STATE_PART_SIZE_MAX } from "./limits.ts";
import type { Digest, HostId, MembershipMessage, Update } from "./messages.ts";
import { hostCount, type Stepping, setTimer } from "./state.ts";
import { encodeUpdate } from "./wire.ts";

/** In clusters with more hosts than this, states are exchanged more rarely, because each exchange is larger. */
const EXCHANGE_SCALE_HOSTS = 32;

export function join(stepping: Stepping, seeds: readonly HostId[]): void {
  const { state, context } = stepping;
  state.seeds = seeds.filter((host) => host !== state.self).slice(0, context.config.seedsMax);
  for (const seed of state.seeds) sendState(stepping, seed, { wantsAnswer: true });
  state.joinRetryMs = context.config.joinRetryMs;
  if (state.seeds.length > 0) setTimer(stepping, "join", state.joinRetryMs);
}

export function joinTimer(stepping: Stepping): void {
  const { state, context } = stepping;
  if (state.seeds.length === 0 || state.table.active.length > 0) return;
  for (const seed of state.seeds) sendState(stepping, seed, { wantsAnswer: true });
  state.joinRetryMs = backOffMs(1, { firstMs: state.joinRetryMs, maxMs: context.config.joinRetryMaxMs });
  setTimer(stepping, "join", state.joinRetryMs);
}

export function exchangeTimer(stepping: Stepping): void {
  const { state, context } = stepping;
  armExchange(stepping, exchangeIntervalMs(stepping));
  const [member] = state.table.pick(1, context.random, ({ update }) => update.status === "alive");
  if (member !== undefined) compareWith(stepping, member.host);
}

/**
 * Sometimes compares this host's state with that of a dead member, which may be alive again. The more members are
 * dead, the more often a host does this: in each interval, all hosts together contact about as many members as are
 * dead. So each dead member is tried, and none is flooded.
 */
export function reconnectTimer(stepping: Stepping): void {
  const { state, context } = stepping;
  setTimer(stepping, "reconnect", context.config.reconnectIntervalMs);
  reap(stepping);
  const dead = [...state.table.gone.values()].filter(({ update }) => update.status === "dead");
  if (dead.length === 0 || context.random() * hostCount(state) >= dead.length) return;
  compareWith(stepping, dead[Math.floor(context.random() * dead.length)]!.host);
}

export function compare(stepping: Stepping, from: HostId, digest: Digest): void {
  const [high, low] = stateDigest(stepping.state);
  if (digest[0] === high && digest[1] === low) return;
  if (mayAnswer(stepping, from)) sendState(stepping, from, { wantsAnswer: true });
}

export function receiveState(
  stepping: Stepping,
  from: HostId,
  message: Extract<MembershipMessage, { type: "state" }>,
): void {
  for (const update of message.updates) believe(stepping, update, { peer: from, exchange: true });
  if (message.wantsAnswer && mayAnswer(stepping, from)) sendState(stepping, from, { wantsAnswer: false });
}

/** Sends what this host believes of all members and itself, in parts that fit a message. */
function sendState(
  { state, effects }: Stepping,
  to: HostId,
  { wantsAnswer }: { wantsAnswer: boolean },
): void {
  let part: Update[] = [];
  let size = 0;
  const add = (update: Update): void => {
    const bytes = encodeUpdate(update).length;
    if (size + bytes > STATE_PART_SIZE_MAX) {
      effects.push({ type: "send", to, message: { type: "state", updates: part, wantsAnswer: false } });
      part = [];
      size = 0;
    }
    part.push(update);
    size += bytes;
  };
  if (state.own !== undefined) add(state.own);
  for (const { update } of state.table.members()) add(update);
  effects.push({ type: "send", to, message: { type: "state", updates: part, wantsAnswer } });
}

/**
 * Whether to send `peer` our state now. A small request has a large answer, so each member gets at most one per
 * interval, and other hosts get none.
 */
function mayAnswer({ state, context }: Stepping, peer: HostId): boolean {
  const member = state.table.get(peer);
  if (member === undefined) return false;
  if (context.nowMs - member.answeredAtMs < context.config.answerIntervalMs) return false;
  member.answeredAtMs = context.nowMs;
  return true;
}

function exchangeIntervalMs({ state, context }: Stepping): number {
  const { exchangeIntervalMs: intervalMs } = context.config;
  const hosts = hostCount(state);
  if (hosts <= EXCHANGE_SCALE_HOSTS) return intervalMs;
  return intervalMs * (Math.ceil(Math.log2(hosts / EXCHANGE_SCALE_HOSTS)) + 1);
}
