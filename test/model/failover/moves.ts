/** Everything that can happen next in the model of the guard. A daemon that hangs simply makes no move for a while. */

import type { Guard } from "../../../protocol/failover/claim.ts";
import { isConfirmed } from "../../../protocol/failover/owner.ts";
import type { GuardRecord } from "../../../protocol/failover/state.ts";
import { MODEL_TIMES, NOW } from "./hosts.ts";
import {
  BUDGETS,
  COPY,
  type Context,
  FUSE,
  GENERATION,
  IN_LINE,
  INVITED,
  LATE_ANSWER,
  LATE_FROM,
  LATE_REQUEST,
  LATE_TO,
  LEFT,
  MOVE,
  NAMES,
  NOBODY,
  OWNER,
  PAUSE,
  REQUEST,
  STATE,
  World,
} from "./world.ts";

/** Offers a move. `change` gets a copy of the world. */
export type Offer = (label: () => string, change: (world: World) => void) => void;

const [ALPHA, BETA] = [0, 1];
/** Each change of a claim counts, so the model has to stop somewhere. */
const SERIAL_MAX = 4;

/** alpha runs the domain, and all hosts have heard of its guard. */
export function firstWorld(context: Context): World {
  const world = new World(context);
  const { holders, voters, budgets } = context.scenario;
  for (const [index, budget] of BUDGETS.entries()) world.values[LEFT + index] = budgets[budget] ?? 0;
  for (const host of all(world)) {
    startDaemon(world, host, undefined);
    world.set(host, OWNER, holders.includes(host) ? ALPHA : NOBODY);
    for (const field of holders.includes(host) ? [GENERATION, COPY, IN_LINE] : []) world.set(host, field, 1);
  }
  begin(world, ALPHA, voters);
  for (const host of all(world)) world.exchange(ALPHA, host, world.get(ALPHA, REQUEST));
  world.settle();
  return world;
}

export function isWithinBounds(world: World): boolean {
  return all(world).every((host) => {
    const { record, round } = world.state(host);
    const term = Math.max(record?.promised ?? 0, round?.request.type === "stand" ? round.request.term : 0);
    return term <= world.context.scenario.termMax && (record?.claim.serial ?? 0) <= SERIAL_MAX;
  });
}

export function moves(world: World, offer: Offer): void {
  offer(() => "a tick", tick);
  for (const host of all(world)) {
    requests(world, host, offer);
    faults(world, host, offer);
  }
  for (const host of world.context.scenario.holders) {
    journal(world, host, offer);
    orders(world, host, offer);
  }
  handover(world, offer);
  pause(world, offer);
  const [from, to, request, answer] = [LATE_FROM, LATE_TO, LATE_REQUEST, LATE_ANSWER].map(
    (at) => world.values[at]!,
  ) as [number, number, number, number];
  if (request === 0) return;
  offer(
    () => `the late ${answer === 0 ? "request" : "answer"} between ${NAMES[from]} and ${NAMES[to]} arrives`,
    (next) => {
      setLate(next, [0, 0, 0, 0]);
      if (answer === 0) next.ask(from, to, request);
      else next.answer(from, { from: to, request, answer });
    },
  );
}

function all(world: World): number[] {
  return [0, 1, 2, 3, 4].slice(0, world.context.scenario.hosts);
}

function tick(world: World): void {
  const { hosts } = world.context;
  for (const host of all(world)) {
    world.set(host, STATE, hosts.settled(world.get(host, STATE), 1));
    world.set(host, REQUEST, 0);
    world.set(host, FUSE, Math.max(0, world.get(host, FUSE) - 1));
  }
  world.values[LATE_REQUEST] = hosts.olderRequest(world.values[LATE_REQUEST]!);
}

function setLate(world: World, late: readonly number[]): void {
  world.values.splice(LATE_FROM, late.length, ...late);
}

/** A poll promises nothing, so its answers come at once or never. What follows from it may be as late as any request. */
function requests(world: World, host: number, offer: Offer): void {
  const { scenario, hosts } = world.context;
  const groups = (scenario.together ?? all(world).map((other) => [other])).filter((group) =>
    group.some((other) => other !== host),
  );
  const names = (group: readonly number[]): string =>
    group.map((other) => NAMES[other]).join(" and ") || "nobody";
  const isBlank = world.state(host).record?.isBlank === true;
  for (const group of scenario.holders.includes(host) || isBlank ? [...groups, all(world)] : []) {
    offer(
      () => `${NAMES[host]} acts; a poll reaches ${names(group)}`,
      (next) => {
        const { request } = next.take(host, "tick", () => ({ type: "tick" }));
        if (request === 0 || hosts.requests.get(request).type !== "poll") return;
        for (const other of group) next.exchange(host, other, request);
      },
    );
  }
  if (world.state(host).record?.claim.owner === NAMES[host]) {
    offer(
      () => `${NAMES[host]} asks`,
      (next) => {
        next.set(host, STATE, hosts.due(next.get(host, STATE)));
        next.take(host, "tick", () => ({ type: "tick" }));
      },
    );
  }
  const request = world.get(host, REQUEST);
  for (const group of request === 0 ? [] : groups) {
    const sent = (): string => `the ${hosts.requests.get(request).type} of ${NAMES[host]} to ${names(group)}`;
    offer(
      () => `${sent()} is answered`,
      (next) => {
        for (const other of group) next.exchange(host, other, request);
      },
    );
    offer(
      () => `${sent()} arrives, and its answer is lost`,
      (next) => {
        for (const other of group) next.ask(host, other, request);
      },
    );
    const [to] = group as [number];
    for (const isAnswered of world.has("delays") ? [false, true] : []) {
      offer(
        () => `${sent()} ${isAnswered ? "arrives, and its answer " : ""}is delayed`,
        (next) => {
          next.spend("delays");
          setLate(next, [host, to, request, isAnswered ? next.ask(host, to, request) : 0]);
        },
      );
    }
  }
}

function startDaemon(world: World, host: number, record: GuardRecord | undefined): void {
  const { hosts } = world.context;
  world.set(
    host,
    STATE,
    hosts.states.of(hosts.machine.start(NAMES[host]!, record, { nowMs: NOW, times: MODEL_TIMES })),
  );
  // An answer reaches only the process that has asked. The fuse burns on.
  world.set(host, REQUEST, 0);
  if (world.values[LATE_FROM] === host && world.values[LATE_ANSWER] !== 0) setLate(world, [0, 0, 0, 0]);
}

function faults(world: World, host: number, offer: Offer): void {
  const { record } = world.state(host);
  if (record === undefined) return;
  if (world.has("restarts")) {
    offer(
      () => `the daemon of ${NAMES[host]} is restarted`,
      (next) => {
        next.spend("restarts");
        startDaemon(
          next,
          host,
          next.context.scenario.isUnsynced ? firstWorld(next.context).state(host).record : record,
        );
      },
    );
  }
  for (const isRepaired of world.has("losses") ? [false, true] : []) {
    offer(
      () => `the journal of ${NAMES[host]} is ${isRepaired ? "repaired, and as old as can be" : "lost"}`,
      (next) => {
        next.spend("losses");
        const old = firstWorld(next.context).state(host).record;
        startDaemon(
          next,
          host,
          isRepaired && old ? next.context.hosts.machine.repaired(old, NAMES[host]!) : undefined,
        );
        next.set(host, OWNER, NOBODY);
        for (const field of [GENERATION, COPY, IN_LINE, INVITED]) next.set(host, field, 0);
      },
    );
  }
}

function setJournal(world: World, host: number, owner: number, generation: number): void {
  world.set(host, OWNER, owner);
  world.set(host, GENERATION, generation);
}

/** The other hosts' copies are left behind. */
function adopt(world: World, host: number, generation: number): void {
  setJournal(world, host, host, generation);
  world.set(host, COPY, generation);
  for (const other of all(world)) if (other !== host) world.set(other, IN_LINE, 0);
  if (host === ALPHA || host === BETA)
    world.values[MOVE] = host === ALPHA && world.values[MOVE] === 2 ? 3 : 0;
}

function journal(world: World, host: number, offer: Offer): void {
  const { scenario, hosts } = world.context;
  const state = world.state(host);
  const election =
    hosts.machine.isGuarded(state) &&
    state.record.election &&
    hosts.machine.electionDue(state, world.facts(host));
  if (election && world.get(host, FUSE) > 1)
    offer(
      () => `${NAMES[host]} adopts the domain`,
      (next) => adopt(next, host, election.generation),
    );
  const generation = world.get(host, GENERATION);
  for (const other of world.owns(host) && world.has("points") ? scenario.holders : []) {
    const known = world.get(other, GENERATION);
    if (
      other === host ||
      known > generation ||
      (known === generation && world.get(other, COPY) === generation)
    )
      continue;
    offer(
      () => `${NAMES[other]} hears that ${NAMES[host]} has the domain, and gets a point`,
      (next) => {
        next.spend("points");
        setJournal(next, other, host, generation);
        next.set(other, COPY, generation);
        next.set(other, IN_LINE, next.get(host, IN_LINE));
      },
    );
  }
}

function begin(world: World, host: number, voters: readonly number[]): void {
  const name = world.context.hosts.machine.nextGuardOf(world.state(host), world.get(host, GENERATION));
  const guard: Guard = { ...name, voters: voters.map((voter) => NAMES[voter]!), patience: 1 };
  for (const voter of voters) world.set(voter, INVITED, (name.born << 4) + name.number);
  world.take(host, `begin ${voters}`, () => ({ type: "begin", guard }));
}

/** An operator's commands. */
function orders(world: World, host: number, offer: Offer): void {
  const { scenario, hosts } = world.context;
  const state = world.state(host);
  if (!hosts.machine.isGuarded(state)) return;
  if (world.has("changes") && world.runs(host) && isConfirmed(state)) {
    offer(
      () => `${NAMES[host]} changes the voters`,
      (next) => {
        next.spend("changes");
        begin(next, host, scenario.nextVoters!);
      },
    );
  }
  if (world.has("ends") && world.owns(host)) {
    offer(
      () => `${NAMES[host]} ends the guard`,
      (next) => {
        next.spend("ends");
        next.take(host, "end", () => ({ type: "end" }));
      },
    );
  }
  // The operator's word is true: no other host has a lease, and one more voter hears of the adoption before it gives one.
  const isAlone = all(world).every((other) => other === host || world.get(other, FUSE) === 0);
  for (const voter of world.has("adoptions") && isAlone
    ? scenario.voters.filter((other) => other !== host)
    : []) {
    offer(
      () => `an operator adopts the domain on ${NAMES[host]}, and ${NAMES[voter]} hears of it`,
      (next) => {
        next.spend("adoptions");
        const generation =
          1 +
          Math.max(
            state.record.claim.generation + 3,
            ...all(next).map((other) => next.get(other, GENERATION)),
          );
        adopt(next, host, generation);
        next.set(host, IN_LINE, 1);
        const { request } = next.take(host, `overrule ${generation}`, () => ({
          type: "overrule",
          owner: NAMES[host]!,
          generation,
        }));
        if (request !== 0) next.ask(host, voter, request);
      },
    );
  }
}

/** alpha may want a pause at any time, whether or not a voter has shut down, and may end it at any time. */
function pause(world: World, offer: Offer): void {
  if (world.wantsPause(ALPHA)) {
    offer(
      () => "alpha ends the pause",
      (next) => void (next.values[PAUSE] = 0),
    );
  } else if (world.has("pauses")) {
    offer(
      () => "alpha wants a pause",
      (next) => {
        next.spend("pauses");
        next.values[PAUSE] = 1;
      },
    );
  }
}

/** A migration from alpha to beta, in generation 1. It needs no lease of beta's: that only keeps the pause short. */
function handover(world: World, offer: Offer): void {
  const move = world.values[MOVE];
  const isFirst = world.owns(ALPHA) && world.get(ALPHA, GENERATION) === 1;
  if (move === 0 && isFirst && world.has("handovers")) {
    offer(
      () => "a migration to beta is about to freeze the guest",
      (next) => {
        next.spend("handovers");
        next.values[MOVE] = 1;
      },
    );
  }
  if (move === 1)
    offer(
      () => "the migration is given up",
      (next) => void (next.values[MOVE] = 0),
    );
  if (
    move === 1 &&
    isFirst &&
    world.get(BETA, GENERATION) === 1 &&
    world.state(ALPHA).record?.claim.heir !== undefined
  ) {
    offer(
      () => "alpha hands the domain over",
      (next) => {
        next.values[MOVE] = 2;
        setJournal(next, ALPHA, BETA, 2);
      },
    );
  }
  if ((move !== 2 && move !== 3) || world.get(BETA, GENERATION) !== 1) return;
  offer(
    () => "the handover reaches beta",
    (next) => {
      next.values[MOVE] = 0;
      setJournal(next, BETA, BETA, 2);
      next.set(BETA, COPY, 2);
    },
  );
  if (move !== 2 || world.get(ALPHA, GENERATION) !== 2) return;
  offer(
    () => "beta renounces, and alpha takes the domain back",
    (next) => {
      next.values[MOVE] = 0;
      for (const host of [ALPHA, BETA]) setJournal(next, host, ALPHA, 3);
      next.set(ALPHA, COPY, 3);
    },
  );
}
